"""A dashboard over the test harness, on every store."""

import html
import re

import pytest
from starlette.testclient import TestClient

from batchq import App, Dead, current_job, fixed
from batchq.dashboard import Dashboard
from batchq.worker import recorder
from tests.workflows.conftest import ground, jobs

__all__ = ["ground", "jobs"]

OWN_PAGE = {"X-Batchq-Action": "1", "Origin": "http://localhost"}
HTML = "\"'><img src=x onerror=alert(1)>{{7*7}}"


class Client(TestClient):
    def __init__(self, web):
        super().__init__(web, base_url="http://localhost")

    def html(self, url):
        response = self.get(url)
        assert response.status_code == 200, response.text
        return response.text

    def text(self, url):
        return html.unescape(" ".join(re.sub(r"<[^>]*>", " ", self.html(url)).split()))

    def ask(self, url, **params):
        response = self.post(url + "".join(f"&{name}={value}" for name, value in params.items()), headers=OWN_PAGE)
        assert response.status_code == 200, response.text
        return response.json()

    def submit(self, url, **fields):
        return self.post(url, data=fields, headers=OWN_PAGE)

    def press(self, page, label):
        """Press the first button with this label, confirm, and return the message."""
        url = html.unescape(re.search(rf'data-action="\.([^"]*)">{label}<', self.html(page))[1])
        reply = self.ask(url)
        return (self.ask(url, **reply["params"]) if "question" in reply else reply)["message"]


def connect(app, **options):
    return Client(Dashboard(app, **{"auth": lambda request: "operator"} | options))


@pytest.fixture
def app():
    app = App("memory:")

    @app.job(name="echo", result=True)
    def echo(value=None):
        current_job().progress(1, 2, str(value)[:100])
        return value

    @app.job(name="die")
    def die(text, padding=""):
        raise Dead(text)

    @app.job(name="fail", max_attempts=2, backoff=fixed(60))
    def fail(text):
        raise ValueError(text)

    @app.job(name="limited", rate="1/h", key=lambda key: key)
    def limited(key):
        pass

    @app.job(name="spread")
    def spread(count):
        return [app.current_workflow().add(echo, number) for number in range(count)]

    app.echo, app.die, app.fail, app.limited, app.spread = echo, die, fail, limited, spread
    app.schedule(echo, cron="0 6 29 2 *", name="leap-day")
    with app:
        yield app


@pytest.fixture
def logs_arguments(monkeypatch):
    """Give each run a log line with its arguments, because only a real worker captures output."""
    describe = recorder._extra

    def with_log(job, outcome, **options):
        job.notes["output"] = f"called with {[*job.args, *job.kwargs.values()]}".encode()
        return describe(job, outcome, **options)

    monkeypatch.setattr(recorder, "_extra", with_log)


@pytest.fixture
def client(app):
    with connect(app) as client:
        yield client
