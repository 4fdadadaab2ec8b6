"""The report of a failed test shows the exceptions of its jobs."""

import pytest

from batchq import App, Retry


@pytest.fixture(autouse=True)
def default_level(caplog):
    """An earlier test in this process may have configured logging."""
    caplog.set_level("WARNING", logger="batchq")


def total(invoice):
    return invoice["total_cents"]


async def atotal(invoice):
    return invoice["total_cents"]


def totals(jobs):
    return jobs[0].args[0]["total_cents"]


@pytest.mark.parametrize(("function", "options"), [(total, {}), (atotal, {}), (totals, {"batch": 5})])
def test_each_failed_attempt_is_logged_once_with_its_traceback(caplog, function, options):
    app = App()
    handler = app.job(max_attempts=3, backoff=[1], **options)(function)
    with app.testing() as jobs:
        handler.enqueue({})
        jobs.run_for(10)
    logged = [(one.levelname, one.batchq["event"], one.batchq["attempt"]) for one in caplog.records]
    assert logged == [("WARNING", "attempt_failed", 1), ("WARNING", "attempt_failed", 2), ("ERROR", "died", 3)]
    for record in caplog.records:
        assert '["total_cents"]' in record.exc_text
        assert record.exc_text.endswith("KeyError: 'total_cents'")


def test_requested_retry_is_no_failure(caplog):
    app = App()

    @app.job
    def poll():
        raise Retry

    with app.testing() as jobs:
        poll.enqueue()
        assert len(jobs.run_pending()) == 1
    assert not caplog.records
