"""The test harness, which runs an app's jobs in memory on a manual clock."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from batchq import Dead, Retry, Snooze, current_job, fixed
from batchq.app import App
from batchq.core.formats.states import ResultCode, State, unaccounted
from batchq.errors import BatchqError, ConfigError
from batchq.job import Buried, Completed, Job, Retried, Snoozed
from batchq.testing import Harness
from tests.support.servers import free_port


@pytest.fixture
def app() -> App:
    return App(f"redis://127.0.0.1:{free_port()}/0", max_attempts=3)


@pytest.fixture
def jobs(app: App) -> Iterator[Harness]:
    with app.testing() as harness:
        yield harness


def assert_all_jobs_accounted_for(jobs: Harness) -> None:
    for queue in jobs.store.queues():
        stats = jobs.store.stats(queue)
        assert unaccounted(stats.counts, stats.totals) == 0
        assert stats.counts["active"] == 0


def test_jobs_run_only_in_run_pending_and_in_priority_order(app: App, jobs: Harness) -> None:
    seen: list[Any] = []

    @app.job
    def note(value: Any, *, more: Any = None) -> None:
        seen.append((value, more))

    note.enqueue("a", more={"x": [1]})
    note.options(priority=1).enqueue("first")
    assert seen == []
    ran = jobs.run_pending()
    assert seen == [("first", None), ("a", {"x": [1]})]
    assert [type(attempt.outcome) for attempt in ran] == [Completed, Completed]
    assert [attempt.word for attempt in ran] == [ResultCode.OK, ResultCode.OK]
    assert jobs.run_pending() == []
    assert_all_jobs_accounted_for(jobs)


def test_failed_attempt_records_its_start_end_and_delay(app: App, jobs: Harness) -> None:
    began: list[int] = []

    @app.job(backoff=fixed(30))
    def fail() -> None:
        began.append(current_job().started_ms)
        raise ValueError("no")

    ref = fail.enqueue()
    jobs.run_pending()
    job = app.get(ref.id)
    assert job is not None
    [entry] = job.errors
    assert [entry["started_ms"]] == began
    assert 0 <= entry["at_ms"] - entry["started_ms"] < 60_000
    assert entry["delay_ms"] == 30_000


def test_failed_job_is_retried_after_its_backoff_until_it_dies(app: App, jobs: Harness) -> None:
    dead: list[Job] = []
    app.on_dead(dead.append)
    attempts: list[int] = []

    @app.job(backoff=fixed(10))
    def fail() -> None:
        attempts.append(current_job().attempt)
        raise OSError("the disk is unavailable")

    ref = fail.enqueue()
    [ran] = jobs.run_pending()
    assert isinstance(ran.outcome, Retried)
    assert ref.status() is State.DELAYED
    assert jobs.run_for(9.999) == []
    assert attempts == [1]
    jobs.run_for(0.001)
    assert attempts == [1, 2]
    assert [attempt.word for attempt in jobs.run_for(60)] == [ResultCode.DEAD]
    assert attempts == [1, 2, 3]
    [job] = dead
    assert (job.id, job.reason, job.errors[0]["error"]) == (ref.id, "max_attempts", "the disk is unavailable")
    assert_all_jobs_accounted_for(jobs)


def test_retry_snooze_and_dead_have_the_same_outcomes_as_in_a_worker(app: App, jobs: Harness) -> None:
    plan: list[Exception | None] = [Snooze(5), Retry(after=7), None]

    @app.job(result=True)
    def steered() -> str:
        step = plan.pop(0)
        if step:
            raise step
        return f"attempt {current_job().attempt}, token {current_job().token}"

    ref = steered.enqueue()
    assert isinstance(jobs.run_pending()[0].outcome, Snoozed)
    assert isinstance(jobs.run_for(5)[0].outcome, Retried)
    assert jobs.run_for(6.9) == []
    jobs.run_for(0.1)
    assert ref.result() == "attempt 2, token 3"

    @app.job
    def given_up() -> None:
        raise Dead("no such order")

    ref2 = given_up.enqueue()
    assert isinstance(jobs.run_pending()[0].outcome, Buried)
    assert ref2.status() is State.DEAD
    assert_all_jobs_accounted_for(jobs)


def test_delayed_jobs_run_in_order_at_their_due_times(app: App, jobs: Harness) -> None:
    seen: list[tuple[str, int]] = []
    start = jobs.clock.now_us() // 1000

    @app.job
    def note(name: str) -> None:
        seen.append((name, jobs.clock.now_us() // 1000 - start))
        if name == "a":
            note.enqueue_in(1, "after a")

    note.enqueue_in(30, "c")
    note.enqueue_in(10, "a")
    note.enqueue_in(20, "b")
    note.enqueue_in(61, "too late")
    jobs.run_for(60)
    assert seen == [("a", 10_000), ("after a", 11_000), ("b", 20_000), ("c", 30_000)]
    assert jobs.clock.now_us() // 1000 - start == 60_000


def test_advance_makes_jobs_due_without_running_them(app: App, jobs: Harness) -> None:
    ref = app.job(name="h")(print).enqueue_in(10)
    assert jobs.advance(9) == []
    assert ref.status() is State.DELAYED
    assert jobs.advance(1) == []
    assert ref.status() is State.PENDING
    assert len(jobs.run_pending()) == 1


def test_inline_mode_runs_ready_jobs_before_enqueue_returns(app: App) -> None:
    seen: list[str] = []

    @app.job(queue="other")
    def child(name: str) -> None:
        seen.append(name)

    @app.job
    def parent() -> None:
        child.enqueue("now")
        child.enqueue_in(5, "later")
        seen.append("parent")

    with app.testing(inline=True) as jobs:
        parent.enqueue()
        assert seen == ["parent", "now"]
        jobs.advance(5)
        assert seen == ["parent", "now", "later"]
        child.enqueue_many([("x",), ("y",)])
        assert seen[-2:] == ["x", "y"]
        assert_all_jobs_accounted_for(jobs)


@pytest.mark.gate
def test_waiting_for_a_result_advances_the_clock(app: App, jobs: Harness) -> None:
    @app.job(result=True)
    def slow(n: int) -> int:
        return n + 1

    assert slow.enqueue_in(360, 1).result(timeout=400) == 2
    with pytest.raises(TimeoutError):
        slow.enqueue_in(3600, 1).result(timeout=10)


def test_handler_can_wait_for_another_job(app: App, jobs: Harness) -> None:
    @app.job(result=True)
    def inner() -> str:
        return current_job().name

    @app.job(result=True)
    def outer() -> list[str]:
        return [inner.enqueue().result(timeout=10), current_job().name]

    ref = outer.enqueue()
    jobs.run_pending()
    assert ref.result() == ["inner", "outer"]
    assert_all_jobs_accounted_for(jobs)


def test_async_handler_result_is_awaited(app: App, jobs: Harness) -> None:
    @app.job(result=True)
    async def double(n: int) -> int:
        return 2 * n

    ref = double.enqueue(21)
    jobs.run_pending()
    assert ref.result() == 42


def test_worker_hooks_run_once_and_only_if_a_job_runs(app: App) -> None:
    calls: list[str] = []
    app.on_worker_start(lambda: calls.append("start"), in_tests=True)
    app.on_worker_stop(lambda: calls.append("stop"), in_tests=True)
    app.job(name="h")(lambda: calls.append("job"))
    with app.testing():
        pass
    assert calls == []
    with app.testing() as jobs:
        app.enqueue("h")
        app.enqueue("h")
        jobs.run_pending()
    assert calls == ["start", "job", "job", "stop"]


def test_job_with_an_unknown_handler_is_delayed_without_using_an_attempt(app: App, jobs: Harness) -> None:
    ref = app.enqueue("elsewhere")
    assert isinstance(jobs.run_pending()[0].outcome, Snoozed)
    job = ref.get()
    assert job is not None
    assert (job.state, job.attempt) == (State.DELAYED, 0)


def test_job_with_an_unknown_handler_dies_after_the_grace_period(app: App, jobs: Harness) -> None:
    ref = app.enqueue("elsewhere")
    jobs.run_for(3500)
    assert ref.status() is State.DELAYED
    jobs.run_for(200)
    job = ref.get()
    assert job is not None
    assert (job.state, job.reason) == (State.DEAD, "no_handler")


def test_endless_enqueue_loop_raises_at_the_limit(app: App, jobs: Harness) -> None:
    @app.job
    def again() -> None:
        again.enqueue()

    again.enqueue()
    with pytest.raises(BatchqError, match="after 50 attempts"):
        jobs.run_pending(limit=50)


def test_app_is_restored_after_an_error_and_the_next_harness_is_empty(app: App) -> None:
    def fail() -> None:
        with app.testing():
            app.enqueue("h")
            raise RuntimeError("mine")

    with pytest.raises(RuntimeError, match="mine"):
        fail()
    assert app.producer._store is None
    assert app.producer.harness is None
    with app.testing() as jobs:
        assert jobs.store.queues() == []


def test_current_job_raises_outside_a_job() -> None:
    with pytest.raises(BatchqError, match="no job is running"):
        current_job()


def test_rate_limited_jobs_run_as_the_clock_advances():
    app, ran = App(), []

    @app.job(rate="1/s")
    def limited(n):
        ran.append(n)

    with app.testing() as jobs:
        limited.enqueue(1)
        limited.enqueue(2)
        jobs.run_pending()
        assert ran == [1]
        jobs.run_for(2)
    assert ran == [1, 2]


def test_error_in_a_dead_hook_reaches_the_test():
    app = App()
    fails = app.job(name="fails", max_attempts=1)(lambda: 1 / 0)
    app.on_dead(lambda job: job.kwargs["missing"])
    with app.testing() as jobs:
        fails.enqueue()
        with pytest.raises(KeyError):
            jobs.run_pending()


@pytest.mark.parametrize("kind", [Retry, Dead])
def test_retry_and_dead_keep_the_traceback_of_their_cause(app, jobs, kind):
    @app.job
    def look_up(chained):
        try:
            return {}["sku"]
        except KeyError as error:
            raise kind("no price") from (error if chained else None)

    chained, plain = look_up.enqueue(True), look_up.enqueue(False)
    jobs.run_pending()
    assert "KeyError: 'sku'" in chained.get().errors[0].get("trace", "")
    assert not plain.get().errors[0].get("trace")


def test_raises_option_propagates_failures_after_recording_them(app):
    plan = [Snooze(1), Retry(after=1), KeyError("sku"), Retry("the last attempt")]

    @app.job(backoff=fixed(1))
    def work():
        raise plan.pop(0)

    with app.testing(raises=True) as jobs:
        ref = work.enqueue()
        with pytest.raises(KeyError, match="sku"):
            jobs.run_for(60)
        assert ref.get().errors[0]["kind"] == "KeyError"
        with pytest.raises(Retry, match="last attempt"):
            jobs.run_for(60)
        assert ref.status() is State.DEAD
        app.job(name="unstorable", result=True)(lambda: object()).enqueue()
        with pytest.raises(TypeError, match="not a JSON type"):
            jobs.run_pending()
        assert_all_jobs_accounted_for(jobs)


def test_an_unknown_word_for_schedules_is_refused():
    with pytest.raises(ConfigError, match="schedules: expected"), App("memory:").testing(schedules="Stored"):
        pass


def test_raises_option_shows_a_wrong_call_of_a_decorated_handler(app):
    @contextmanager
    def atomic():
        yield

    @app.job
    @atomic()
    def ship(order, carrier):
        pass

    with app.testing(inline=True, raises=True):
        assert app.enqueue("handler_of_another_service").status() is State.DELAYED
        with pytest.raises(TypeError, match="carrier"):
            ship.enqueue(7)
