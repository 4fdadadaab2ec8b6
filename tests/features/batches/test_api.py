"""The batch API, as producers and handlers use it."""

import threading
from collections.abc import Iterator
from typing import Any

import pytest

from batchq import App, BatchGone, ConfigError, Dead, ResultGone, State
from batchq.testing import Harness

app = App("memory:")
called: list[tuple[str, dict[str, Any]]] = []


@app.job(result=True)
def square(n: int) -> int:
    if n < 0:
        raise Dead("negative")
    return n * n


@app.job(queue="other")
def elsewhere() -> None:
    pass


@app.job
def done(batch: dict[str, Any]) -> None:
    called.append(("done", batch))


@app.job
def succeeded(batch: dict[str, Any]) -> None:
    called.append(("succeeded", batch))


@app.job
def fan_out(batch_id: str, n: int) -> None:
    batch = app.get_batch(batch_id)
    assert batch is not None
    with batch:
        square.enqueue_many((k,) for k in range(n))


@app.job
def enqueues_another() -> None:
    square.enqueue(1)


@pytest.fixture
def jobs() -> Iterator[Harness]:
    called.clear()
    with app.testing() as harness:
        yield harness


@pytest.mark.gate
def test_batch_contains_only_the_jobs_enqueued_inside_its_block(jobs: Harness) -> None:
    square.enqueue(1)
    with app.batch("squares", on_complete=done, on_success=succeeded) as batch:
        square.enqueue(2)
        assert square.enqueue_many((n,) for n in range(600)).created == 600
    square.enqueue(3)
    stats = batch.progress()
    assert (stats.total, stats.pending, stats.name, stats.queue) == (601, 601, "squares", "default")
    jobs.run_pending()
    assert [name for name, _ in called] == ["done", "succeeded"]
    numbers = {"id": batch.id, "name": "squares", "total": 601, "completed": 601, "dead": 0, "cancelled": 0}
    assert called[0][1] == numbers
    assert batch.wait(0).finished


def test_results_yields_the_completed_jobs_until_they_expire(jobs: Harness) -> None:
    square.enqueue(100)
    with app.batch() as batch:
        refs = [square.enqueue(n) for n in (2, 3, -1)]
    jobs.run_pending()
    assert sorted(result.value for result in batch.results()) == [4, 9]
    assert {result.id for result in batch.results()} == {ref.id for ref in refs[:2]}
    assert [job.reason for job in batch.jobs("dead")] == ["buried"]
    assert [job.id for job in app.jobs(state="dead")] == [refs[2].id]
    jobs.advance(3700)
    with pytest.raises(ResultGone, match="2 of 2 results are missing"):
        list(batch.results())


def test_wait_returns_after_the_last_job_or_times_out(jobs: Harness) -> None:
    with app.batch() as batch:
        square.enqueue(1)
        square.options(delay=30).enqueue(2)
        with pytest.raises(ConfigError, match="would never end"):
            batch.wait()
    with pytest.raises(TimeoutError, match="not finished within 5 s; 1 of 2 jobs are pending"):
        batch.wait(5)
    assert batch.wait(60).completed == 2


def test_batch_refuses_a_job_for_another_queue(jobs: Harness) -> None:
    with app.batch() as batch:
        square.enqueue(1)
        with pytest.raises(
            ConfigError, match=r"its jobs are in queue default, but this one is for other.*options\(queue="
        ):
            elsewhere.enqueue()
        elsewhere.options(queue="default").enqueue()
    assert batch.progress().total == 2
    with app.batch(queue="other") as named:
        elsewhere.enqueue()
    assert (named.progress().total, named.queue) == (1, "other")


def test_exception_in_the_block_leaves_the_batch_open(jobs: Harness) -> None:
    batch = app.batch(on_complete=done)

    def fail_halfway() -> None:
        with batch:
            square.enqueue(1)
            raise ValueError("half")

    with pytest.raises(ValueError, match="half") as stopped:
        fail_halfway()
    [note] = stopped.value.__notes__
    assert f"app.get_batch('{batch.id}').close()" in note
    jobs.run_pending()
    assert called == []
    assert not batch.progress().finished
    again = app.get_batch(batch.id)
    assert again is not None
    with again:
        square.enqueue(2)
    jobs.run_pending()
    assert [(name, numbers["total"]) for name, numbers in called] == [("done", 2)]


def test_empty_batch_finishes_immediately(jobs: Harness) -> None:
    with app.batch(on_success=succeeded) as batch:
        pass
    jobs.run_pending()
    assert [name for name, _ in called] == ["succeeded"]
    assert batch.wait(0).total == 0


def test_jobs_can_add_jobs_to_their_batch(jobs: Harness) -> None:
    with app.batch(on_success=succeeded) as batch:
        fan_out.enqueue(batch.id, 5)
    jobs.run_pending()
    assert [numbers["total"] for _, numbers in called] == [6]


def test_jobs_enqueued_by_inline_handlers_do_not_join_the_batch() -> None:
    with app.testing(inline=True):
        with app.batch() as batch:
            enqueues_another.enqueue()
        assert batch.progress().total == 1


def test_job_joins_the_innermost_batch_of_its_own_thread(jobs: Harness) -> None:
    with app.batch() as outer:
        square.enqueue(1)
        with app.batch() as inner:
            square.enqueue(2)
        thread = threading.Thread(target=lambda: square.enqueue(3))
        thread.start()
        thread.join()
        square.enqueue(4)
    assert (outer.progress().total, inner.progress().total) == (2, 1)
    assert jobs.store.stats("default").counts["pending"] == 4


def test_job_does_not_join_a_batch_of_another_app(jobs: Harness) -> None:
    other = App("memory:")
    with other.testing(), other.batch() as batch:
        square.enqueue(1)
    assert batch.id
    assert jobs.store.stats("default").totals["enqueued"] == 1


def test_cancel_stops_the_unfinished_jobs_and_runs_on_complete(jobs: Harness) -> None:
    with app.batch(on_complete=done) as batch:
        square.enqueue(1)
        square.options(delay=60).enqueue(2)
    other = square.enqueue(3)
    assert batch.cancel() == 2
    assert other.status() is State.PENDING
    jobs.run_pending()
    assert [numbers["cancelled"] for _, numbers in called] == [2]


def test_batches_can_be_found_and_listed(jobs: Harness) -> None:
    with app.batch("one", queue="other") as one:
        elsewhere.enqueue()
    with app.batch("two"):
        pass
    found = app.get_batch(one.id)
    assert found is not None
    assert (found.name, found.queue, found.progress().total) == ("one", "other", 1)
    assert app.get_batch("nobody's") is None
    assert {stats.name for stats in app.batches("other")} == {"one"}


def test_unstarted_or_expired_batch_raises_batch_gone(jobs: Harness) -> None:
    with pytest.raises(BatchGone, match="it has not begun"):
        app.batch().progress()
    with app.batch() as batch:
        pass
    jobs.advance(8 * 86_400)
    with pytest.raises(BatchGone, match="more than 7 days ago"):
        batch.progress()
    with pytest.raises(BatchGone):
        batch.close()


@pytest.mark.parametrize(
    ("callback", "error", "message"),
    [
        (lambda: square.options(priority=5), ConfigError, "on_complete: a callback cannot have a priority"),
        (lambda: square.options(delay=5), ConfigError, "options for delay"),
        (lambda: fan_out, TypeError, "on_complete: the callback must accept one argument"),
        (lambda: print, ConfigError, "on_complete: expected a handler or its name"),
        (lambda: "no name!", ConfigError, "is not a valid handler name"),
    ],
)
def test_invalid_callback_is_refused_when_the_batch_is_created(
    callback: Any, error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        app.batch(on_complete=callback())


def test_callbacks_can_be_given_by_name_or_with_options(jobs: Harness) -> None:
    with app.batch(on_complete="done", on_success=succeeded.options(max_attempts=2, timeout=7, result=60)) as batch:
        pass
    job = app.get(f"{batch.id}.success")
    assert job is not None
    assert (job.max_attempts, job.timeout_ms, job.keep_ms) == (2, 7000, 60_000)
    jobs.run_pending()
    assert [name for name, _ in called] == ["done", "succeeded"]


@pytest.mark.parametrize(
    ("options", "queue"),
    [
        ({"on_success": succeeded.options(queue="imports")}, "imports"),
        ({"on_success": succeeded.options(queue="imports"), "on_complete": done.options(queue="imports")}, "imports"),
        ({"on_success": succeeded.options(queue="imports"), "on_complete": done}, "default"),
        ({"on_success": succeeded.options(queue="imports"), "queue": "other"}, "other"),
    ],
)
def test_empty_batch_is_in_the_queue_that_all_its_callbacks_name(jobs: Harness, options, queue) -> None:
    with app.batch(**options) as batch:
        pass
    assert batch.queue == queue
    jobs.run_pending()
    assert "succeeded" in dict(called)
