"""The dashboard under a mount of Litestar. Run this with `.ci/matrix litestar`."""

import html
import re

import pytest

from batchq.dashboard import Dashboard
from tests.support.dashboard import Client
from tests.support.dependencies import require

pytestmark = pytest.mark.slow


@pytest.fixture
def client(app):
    require("litestar")
    from litestar import Litestar, asgi
    from litestar.types import Receive, Scope, Send

    dashboard = Dashboard(app, auth=lambda request: "operator")

    @asgi("/ops/jobs", is_mount=True, copy_scope=True)
    async def jobs(scope: Scope, receive: Receive, send: Send) -> None:
        await dashboard(scope, receive, send)

    with Client(Litestar([jobs], logging_config=None)) as client:
        yield client


def test_mount_point_gets_its_slash(client):
    assert client.get("/ops/jobs?queue=default").url == "http://localhost/ops/jobs/?queue=default"


def test_every_link_and_file_of_the_first_page_is_found(app, client):
    app.echo.enqueue()
    links = set(re.findall(r'(?:href|src)="\./([^"#]+)"', client.html("/ops/jobs/")))
    assert any(link.startswith("static/") for link in links)
    for link in links:
        assert client.get(f"/ops/jobs/{html.unescape(link)}").status_code == 200, link


def test_action_is_performed(app, client):
    client.ask("/ops/jobs/actions/pause?queue=default")
    assert app.store.stats("default").paused
