"""Authentication, request checks and mounting. Requests go to the application in this process, without a socket."""

import base64
import subprocess
import sys

import pytest
from starlette.requests import Request
from starlette.responses import RedirectResponse

from batchq.cli import main
from batchq.dashboard import Dashboard, basic_auth, local_only
from batchq.dashboard.actions import ACTIONS
from batchq.dashboard.rendering import shorten
from batchq.errors import ConfigError
from tests.support.dashboard import OWN_PAGE, Client, connect
from tests.support.dependencies import require

PAUSE = "/actions/pause?queue=default"


def test_actions_need_a_post_from_the_dashboard_and_are_logged(app, client, caplog):
    assert client.get(PAUSE, headers=OWN_PAGE).status_code == 405
    for headers in (
        {"Origin": "http://localhost"},
        {"X-Batchq-Action": "1"},
        OWN_PAGE | {"Origin": "http://localhost:9000"},
        OWN_PAGE | {"Origin": "null"},
        OWN_PAGE | {"Sec-Fetch-Site": "same-site"},
    ):
        assert client.post(PAUSE, headers=headers).status_code == 403
    assert not app.store.stats("default").paused
    client.ask(PAUSE)
    assert app.store.stats("default").paused
    [event] = [record.batchq for record in caplog.records if record.name == "batchq"]
    assert (event["action"], event["user"], event["target"]) == ("pause", "operator", "queue=default")


def test_refusal_explains_a_proxy_that_replaces_the_host(client):
    response = client.post(PAUSE, headers=OWN_PAGE | {"Origin": "http://jobs.test"})
    assert response.status_code == 403
    assert "at http://jobs.test, but the request was addressed to localhost. If a proxy" in response.text


@pytest.mark.parametrize("headers", [{"Origin": "http://localhost"}, OWN_PAGE | {"Sec-Fetch-Site": "cross-site"}])
def test_refusal_for_another_reason_does_not_blame_a_proxy(client, headers):
    response = client.post(PAUSE, headers=headers)
    assert response.status_code == 403
    assert "proxy" not in response.text


@pytest.mark.gate
def test_read_only_mode_refuses_and_hides_actions(app):
    app.echo.enqueue()
    client = connect(app, read_only=True)
    assert {client.post(f"/actions/{name}?queue=default", headers=OWN_PAGE).status_code for name in ACTIONS} == {403}
    assert "data-action" not in client.html("/") + client.html("/jobs")


def test_only_allowed_host_headers_are_accepted(app):
    client = connect(app, allowed_hosts=["Jobs.test:8443"])
    hosts = {"jobs.test:8000": 200, "[::1]:8000": 200, "other.test": 400, "localhost.test": 400, "": 400}
    assert {host: client.get("/", headers={"Host": host}).status_code for host in hosts} == hosts
    assert client.get("/").headers["Content-Security-Policy"].startswith("default-src 'none'; script-src 'self';")


def test_wildcard_allows_every_valid_host_header(app):
    client = connect(app, allowed_hosts=["*"])
    hosts = {"other.test": 200, "other.test/path": 400, "": 400}
    assert {host: client.get("/static/icon.svg", headers={"Host": host}).status_code for host in hosts} == hosts


def test_url_is_refused_as_an_allowed_host(app):
    with pytest.raises(ConfigError, match="Use only the name"):
        connect(app, allowed_hosts=["https://jobs.test"])


@pytest.mark.parametrize(
    ("verdict", "status"),
    [(True, 200), ("me", 200), (None, 403), ("", 403), (object(), 403), (RedirectResponse("/"), 307)],
)
def test_auth_callback_result_decides_the_response(app, verdict, status):
    async def check(request):
        return verdict

    for auth in (check, lambda request: verdict):
        assert connect(app, auth=auth).get("/static/icon.svg", follow_redirects=False).status_code == status


def test_basic_auth_accepts_only_the_right_credentials(app):
    client = connect(app, auth=basic_auth("ops", "pä:ss"))
    assert [client.get("/", auth=auth).status_code for auth in (None, ("ops", "x"), ("ops", "pä:ss"))] == [
        401,
        401,
        200,
    ]


@pytest.mark.parametrize(("scheme", "status"), [("basic", 200), ("Bearer", 401)])
def test_basic_auth_accepts_only_its_own_scheme(app, scheme, status):
    headers = {"Authorization": f"{scheme} {base64.b64encode(b'ops:pass').decode()}"}
    assert connect(app, auth=basic_auth("ops", "pass")).get("/static/icon.svg", headers=headers).status_code == status


@pytest.mark.parametrize("user", ["", "o:ps"])
def test_basic_auth_needs_a_user_name_without_a_colon(user):
    with pytest.raises(ConfigError, match="user name"):
        basic_auth(user, "pass")


def test_local_only_refuses_remote_and_forwarded_requests():
    def allows(peer, *headers):
        return local_only(Request({"type": "http", "client": peer and (peer, 1), "headers": headers}))

    assert [allows(peer) for peer in ("::1", "::ffff:127.0.0.1", "192.0.2.1", None)] == [True, True, False, False]
    assert not allows("127.0.0.1", (b"x-forwarded-for", b"192.0.2.1"))
    assert not allows("127.0.0.1", (b"x-forwarded-proto", b"https"))
    assert not local_only(Request({"type": "http", "client": ("::1", 1), "headers": [], "http_version": "1.0"}))


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--host=0.0.0.0", "requires authentication"),
        ("--host=", "requires authentication"),
        ("--allowed-host=jobs.test", "requires authentication"),
        ("--auth=ops:", "and a password"),
        ("--auth=env:NO_SUCH_VARIABLE", "is not set"),
        ("--redact=no_such_module:hook", "Cannot load"),
    ],
)
def test_command_refuses_unsafe_options(option, message, capfd, monkeypatch):
    monkeypatch.setattr("batchq.cli.dashboard.serve", lambda *args: 0)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    assert main(["dashboard", "--url=memory:", option]) == 2
    assert message in capfd.readouterr().err


def test_command_listens_on_loopback_by_default(monkeypatch):
    hosts = []
    monkeypatch.setattr("batchq.cli.dashboard.serve", lambda web, host, port, page: hosts.append(host) or 0)
    monkeypatch.setattr("batchq.log.setup", lambda *args, **kwargs: None)
    assert main(["dashboard", "--url=memory:"]) == 0
    assert hosts == ["127.0.0.1"]


def test_passwords_are_masked_before_text_is_cut():
    assert shorten("redis://:p@ss/w:rd@host/0", 14) == "redis://:***@h…"
    assert shorten("unix:///s?password=x&db=1", 99) == "unix:///s?password=***&db=1"
    assert shorten("http://host:80/@name", 99) == "http://host:80/@name"


@pytest.mark.process
def test_dashboard_can_be_mounted_in_fastapi(app):
    require("fastapi")
    from fastapi import FastAPI

    web = FastAPI()
    web.mount("/ops/job-queue", Dashboard(app, auth=lambda request: True))
    client = Client(web)
    assert client.get("/ops/job-queue").url.path == "/ops/job-queue/"
    assert "color-scheme" in client.html("/ops/job-queue/static/dashboard.css")
    client.ask(f"/ops/job-queue{PAUSE}")
    assert app.store.stats("default").paused


def test_slash_that_a_mount_adds_to_the_path_is_ignored(app):
    dashboard = Dashboard(app, auth=lambda request: True)

    async def mount(scope, receive, send):
        await dashboard(scope | {"path": scope["path"].removeprefix("/jobs").rstrip("/") + "/"}, receive, send)

    client = Client(mount)
    assert client.get("/jobs?queue=default").url == "http://localhost/jobs/?queue=default"
    assert "color-scheme" in client.html("/jobs/static/dashboard.css")
    assert client.get("/jobs/workers/").status_code == 404


DJANGO = """
import asyncio, django
from django.conf import settings
from django.test import AsyncClient, Client
from batchq import App
from batchq.dashboard import Dashboard
from batchq.dashboard.django import mount

settings.configure(
    ROOT_URLCONF="__main__", ALLOWED_HOSTS=["testserver"], MIDDLEWARE=["django.middleware.csrf.CsrfViewMiddleware"]
)
django.setup()
app = App("memory:")
app.job(name="send")(lambda *args: None)
urlpatterns = [mount("ops/job-queue", Dashboard(app, auth=lambda request: request.COOKIES.get("user")))]
client, async_client = Client(enforce_csrf_checks=True), AsyncClient()
assert client.get("/ops/job-queue/").status_code == 403
client.cookies["user"] = async_client.cookies["user"] = "me"
assert client.get("/ops/job-queue?range=24h")["Location"] == "./job-queue/?range=24h"
assert b"No queues yet" in asyncio.run(async_client.get("/ops/job-queue/")).content
assert client.get("/ops/job-queue/static/dashboard.js")["Content-Type"].startswith("text/javascript")
assert client.get("/ops/job-queue/", headers={"Host": "other.test"}).status_code == 400
for origin, is_paused in (("http://other.test", False), ("http://testserver", True)):
    client.post("/ops/job-queue/actions/pause?queue=mail", headers={"Origin": origin, "X-Batchq-Action": "1"})
    assert app.store.stats("mail").paused == is_paused
own_page = {"Origin": "http://testserver", "X-Batchq-Action": "1"}
form = "job=send&args=[1]", "application/x-www-form-urlencoded"
client.post("/ops/job-queue/actions/enqueue", *form, headers=own_page)
assert [job.args for job in app.jobs()] == [[1]]
"""


@pytest.mark.process
def test_dashboard_can_be_mounted_in_django():
    subprocess.run([sys.executable, "-c", DJANGO], check=True)
