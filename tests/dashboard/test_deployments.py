"""The dashboard on a Redis Cluster, across a Sentinel failover, and in Chromium behind a TLS proxy with a password."""

from decimal import Decimal

import pytest

from batchq import App
from tests.support.browser import browser
from tests.support.cluster import cluster, queues_apart
from tests.support.dashboard import connect
from tests.support.nginx import nginx, serving
from tests.support.servers import free_port
from tests.support.tls_proxy import SERVER_PEM
from tests.support.topology import Watched
from tests.support.waiting import until

__all__ = ["browser", "cluster"]
pytestmark = pytest.mark.process


def test_pages_and_actions_cover_every_node_of_a_cluster(cluster, prefix):
    def pay(amount: Decimal): ...

    queues = sorted(queues_apart(cluster, prefix))
    with App(cluster.url, prefix=prefix, fallback=None) as app, connect(app) as client:
        app.job(pay)
        for queue in queues:
            url, fields = client.form("/enqueue?job=pay")
            for _ in range(2):
                assert client.submit(url, **fields | {"arg.amount": "19.90", "queue": queue}).is_success
        assert [(job.queue, job.args) for job in app.jobs()] == [(queue, ["19.90"]) for queue in queues]
        assert len(client.get("/search.json?search=19.90").json()["jobs"]) == len(queues)
        for page in ("", "backlog", "failures", "runs", "limits", "workers", "schedules", "metrics"):
            assert client.get(f"/{page}").status_code == 200
        assert client.press("/jobs?job=pay", "Purge all matching") == f"Purged {len(queues)} pending jobs."
        assert not list(app.jobs())


@pytest.mark.slow
def test_pages_and_actions_follow_a_sentinel_failover(flavour, prefix):
    watched = Watched(flavour)
    try:
        with App(watched.url, prefix=prefix, fallback=None) as app, connect(app) as client:
            ref = app.enqueue("send")
            until(lambda: watched.replica.client.exists(f"{prefix}:{{default}}:rows"), "the replica has the job")
            assert ref.id in client.text("/jobs")
            watched.primary.kill()
            watched.detect_failures()
            watched.until_promoted()
            until(lambda: client.get("/").is_success, "the dashboard is at the new primary")
            assert client.press("/jobs", "Purge all") == "Purged 1 pending job."
            assert not watched.replica.client.exists(f"{prefix}:{{default}}:rows")
    finally:
        watched.stop()


def test_browser_acts_through_a_tls_proxy_with_a_password(tmp_path, browser):
    port = free_port()
    with App(f"spool:{tmp_path / 'spool'}") as app:
        app.pause("default")
    (tmp_path / "shop.py").write_text("import batchq\napp = batchq.App()\napp.job(name='welcome')(lambda *args: None)")
    variables = {"LOGIN": "operator:a long password", "BATCHQ_APP": "shop:app"}
    with serving(tmp_path, "dashboard", "--auth", "env:LOGIN", **variables) as address:
        block = f"""
            listen 127.0.0.1:{port} ssl; ssl_certificate {SERVER_PEM}; ssl_certificate_key {SERVER_PEM};
            location /jobs/ {{ proxy_pass {address.rstrip("/")}/; proxy_set_header Host $http_host; }}
        """
        url = f"https://127.0.0.1:{port}/jobs/enqueue?job=welcome"
        login = {"username": "operator", "password": "a long password"}
        with nginx(tmp_path, block):
            with browser.new_context(ignore_https_errors=True) as stranger:
                assert stranger.request.get(url).status == 401
            with browser.new_context(ignore_https_errors=True, http_credentials=login) as context:
                page = context.new_page()
                page.goto(url)
                page.fill("[name=args]", '["ada@example.org"]')
                page.keyboard.press("Enter")
                page.wait_for_url(f"https://127.0.0.1:{port}/jobs/job?*")
    with App(f"spool:{tmp_path / 'spool'}") as app:
        assert [job.args for job in app.jobs()] == [["ada@example.org"]]
