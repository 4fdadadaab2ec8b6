"""The `eager` setting."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from batchq import App, BatchqError, Snooze, current_job
from tests.support.waiting import DEADLINE_S


@pytest.fixture
def app(tmp_path):
    with App(spool=tmp_path / "spool", eager=True) as app:
        yield app
    assert not (tmp_path / "spool").exists()


def test_delays_retries_and_limits_are_not_waited_for(app):
    @app.job(result=True, rate="1/h")
    def flaky(number):
        if current_job().attempt < 3:
            raise OSError
        return number

    assert flaky.enqueue_in(86_400, 1).get().result == 1
    assert flaky.enqueue_at(datetime.now(UTC) + timedelta(days=1), 2).get().result == 2
    plain = app.job(name="plain", result=True)(lambda: 3)
    assert plain.options(expires=datetime.now(UTC) + timedelta(hours=1)).enqueue().result() == 3


def test_workflows_and_batches_finish(app):
    seen = []
    note = app.job(name="note")(lambda value: seen.append(value) or value)
    with app.workflow() as flow:
        flow.add(note, flow.add(note, 1))
    assert seen == [1, 1]
    with app.batch(on_complete=note):
        note.enqueue(2)
    assert seen[-1]["completed"] == 1


@pytest.mark.parametrize("raises", [False, True])
def test_dead_job_raises_only_with_eager_raises(app, raises):
    app.configure(eager_raises=raises)
    dead = []
    app.on_dead(dead.append)
    fail = app.job(name="fail")(lambda: {}["sku"])
    if raises:
        with pytest.raises(KeyError, match="sku"):
            fail.enqueue()
    else:
        assert fail.enqueue().status() == "dead"
    assert [job.attempt for job in dead] == [5]


def test_job_that_never_ends_is_discarded_with_an_error(app, monkeypatch):
    monkeypatch.setattr("batchq.testing.eager.MAX_WAITS", 5)

    @app.job
    def poll():
        raise Snooze(1)

    with pytest.raises(BatchqError, match="needs a pool"):
        poll.enqueue()
    assert list(app.jobs()) == []


def test_async_jobs_run_on_the_callers_loop_without_waiting_for_each_other(app):
    started, release = asyncio.Event(), asyncio.Event()

    @app.job
    async def wait():
        started.set()
        await release.wait()

    @app.job
    async def wake():
        release.set()

    async def main():
        waiting = asyncio.create_task(wait.aenqueue())
        await started.wait()
        await wake.aenqueue()
        await waiting

    asyncio.run(main())
    assert list(app.jobs()) == []


def test_threads_run_their_jobs_concurrently(app):
    started, release = threading.Event(), threading.Event()
    wait = app.job(name="wait", result=True)(lambda: started.set() or release.wait(DEADLINE_S))
    wake = app.job(name="wake")(release.set)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(wait.enqueue)
        started.wait(DEADLINE_S)
        wake.enqueue()
    assert waiting.result().result() is True


def test_harness_takes_precedence_and_survives_closing_the_app(app):
    note = app.job(name="note")(lambda: None)
    with app.testing() as jobs:
        app.close()
        assert note.enqueue().status() == "pending"
        assert len(jobs.run_pending()) == 1
    assert note.enqueue().status() is None


def test_commands_ignore_eager_and_use_the_store():
    app = App("memory:", eager=True)
    app.producer.set_flags({})
    assert app.enqueue("elsewhere").status() == "pending"


def test_interrupted_job_does_not_run_in_a_later_enqueue(app):
    @app.job
    def hang():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        hang.enqueue()
    assert list(app.jobs()) == []
