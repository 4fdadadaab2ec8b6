"""A dashboard over the test harness, on every store."""

from __future__ import annotations

import pytest

from batchq import App, Dead, current_job, fixed
from batchq.worker import recorder
from tests.support.dashboard import connect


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
