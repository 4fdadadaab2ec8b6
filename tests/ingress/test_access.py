"""Who can send to an ingress: directly, and through a real nginx."""

import asyncio

import httpx
import pytest

from batchq import App
from batchq.ingress.sources import Source
from batchq.ingress.web import make_web
from tests.docs.pages import DOCS, blocks
from tests.support.nginx import bare_proxy, nginx, serving
from tests.support.waiting import DEADLINE_S

PATH = "/q/incoming/event"


def post(origin, body, **headers):
    return httpx.post(origin + PATH, content=body, headers=headers, trust_env=False, timeout=DEADLINE_S)


def stored(folder):
    with App(f"spool:{folder / 'spool'}") as app:
        return [job.kwargs["body"] for job in app.jobs()]


@pytest.mark.process
def test_ingress_without_a_check_serves_local_programs_but_no_proxy(tmp_path):
    with serving(tmp_path, "ingress") as address:
        origin = address.removesuffix("/q/QUEUE/JOB")
        [manual] = blocks(DOCS / "receiving-webhooks.md", "nginx")
        for location in (bare_proxy(origin), manual.text.replace("http://127.0.0.1:8080", origin)):
            with nginx(tmp_path, location) as proxy:
                response = post(proxy, "stranger")
            assert response.status_code == 403
            assert "--token or --sources" in response.text
        assert post(origin, "page", Origin="https://example.org").status_code == 403
        assert post(origin, "named", Host="hooks.example.org").status_code == 403
        assert post(origin, "local").status_code == 202
    assert stored(tmp_path) == ["local"]


@pytest.mark.process
@pytest.mark.parametrize(
    ("flags", "bodies"), [("--token=abc", ["known"]), ("--sources=sources.toml", ["stranger", "known"])]
)
def test_token_or_public_source_works_through_a_proxy(tmp_path, flags, bodies):
    (tmp_path / "sources.toml").write_text("[[source]]\npublic = true")
    with serving(tmp_path, "ingress", flags) as address, nginx(tmp_path, bare_proxy(address)) as proxy:
        post(proxy, "stranger")
        assert post(proxy, "known", Authorization="Bearer abc").status_code == 202
    assert stored(tmp_path) == bodies


def test_ingress_without_a_check_refuses_to_listen_for_other_machines(run):
    run("ingress", "--host", "0.0.0.0").refused(2, "--token or --sources")


@pytest.mark.parametrize(("peer", "status"), [("127.0.0.1", 202), ("192.0.2.1", 403)])
def test_mounted_source_without_a_check_serves_only_its_machine(peer, status):
    async def send(app):
        transport = httpx.ASGITransport(make_web(app, [Source()]), client=(peer, 1))
        async with httpx.AsyncClient(transport=transport) as client:
            return await client.post(f"http://localhost{PATH}", content="x")

    with App("memory:") as app:
        assert asyncio.run(send(app)).status_code == status
