"""Fixtures for the dashboard tests."""

import pytest

from batchq.context import transcript_of
from batchq.worker import recorder
from tests.dashboard.apps import make_app
from tests.support.dashboard import connect


@pytest.fixture
def app():
    with make_app() as app:
        yield app


@pytest.fixture
def logs_arguments(monkeypatch):
    """Give each run a log line with its arguments, because only a real worker captures output."""
    describe = recorder._extra

    def with_log(job, *args, **options):
        transcript_of(job.scratch).log(f"called with {[*job.args, *job.kwargs.values()]}".encode())
        return describe(job, *args, **options)

    monkeypatch.setattr(recorder, "_extra", with_log)


@pytest.fixture
def client(app):
    with connect(app) as client:
        yield client
