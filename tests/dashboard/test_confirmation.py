"""The answer to a bulk action's question changes only the jobs that the question counted."""

import pytest

from batchq import State
from tests.support.dashboard import connect
from tests.support.operations import listed

PURGE = "/actions/purge?state=delayed"


@pytest.mark.parametrize("max_ids", [100, 1])
def test_purge_keeps_jobs_that_failed_while_its_question_was_open(app, jobs, client, backend, monkeypatch, max_ids):
    monkeypatch.setattr("batchq.dashboard.confirmation.MAX_IDS", max_ids)
    counted = [app.echo.options(delay=30).enqueue() for _ in range(3)]
    payments = [app.fail.enqueue("declined").id for _ in range(3)]
    question = client.ask(PURGE)
    app.cancel(counted[0].id)
    backend.advance(1)
    jobs.run_pending()
    with connect(app) as another_process:
        assert "Purged 2 delayed jobs. Skipped 1" in another_process.ask(PURGE, **question["params"])["message"]
    assert sorted(listed(app.store, State.DELAYED, queue="default")) == sorted(payments)


def test_purge_keeps_a_job_that_became_pending_while_its_question_was_open(app, jobs, client):
    app.echo.enqueue()
    urgent = app.echo.options(delay=30, priority=5).enqueue()
    question = client.ask("/actions/purge?state=pending")
    app.store.expedite("default", [urgent.id])
    client.ask("/actions/purge?state=pending", **question["params"])
    assert listed(app.store, State.PENDING, queue="default") == [urgent.id]


def test_purge_deletes_a_counted_job_that_has_failed_since(app, jobs, client):
    app.fail.options(delay=1).enqueue("down")
    question = client.ask(PURGE)
    jobs.advance(2)
    jobs.run_pending()
    assert client.ask(PURGE, **question["params"])["message"] == "Purged 1 delayed job."


def test_purge_works_on_a_full_store(app, jobs, client, backend):
    app.echo.options(delay=30).enqueue()
    backend.set_full(True)
    reply = client.ask(PURGE, **client.ask(PURGE)["params"])
    backend.set_full(False)
    assert reply["message"] == "Purged 1 delayed job."
