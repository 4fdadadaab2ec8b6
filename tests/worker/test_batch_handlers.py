"""The jobs that a batch handler receives, and the outcome of each."""

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import orjson
import pytest

from batchq import App, BatchJob, ConfigError, Dead, Retry, Snooze, State
from batchq.core.checks.pool_checks import check_pool
from batchq.core.formats.record import stamp_row
from batchq.core.settings.config import Settings
from batchq.job import Claim, pack_row
from batchq.testing import Harness, Ran
from batchq.worker.batch_calls import gather
from batchq.worker.runner import Runner
from tests.support.dependencies import require

calls: list[list[int]] = []


def app_of(body: Any, **options: Any) -> tuple[App, Any]:
    """Return an app and its batch handler, which records its arguments in `calls`."""
    app = App("memory:")
    calls.clear()

    @app.job(**({"batch": 10, "max_attempts": 3, "backoff": [10]} | options))
    def load(jobs: list[BatchJob]) -> Any:
        calls.append([job.args[0] for job in jobs])
        return body(jobs)

    return app, load


@pytest.fixture
def run() -> Iterator[Any]:
    """Yield a function that runs numbers through a batch handler and returns the harness, the runs and the app."""
    opened: list[Any] = []

    def call(body: Any, numbers: Sequence[int], **options: Any) -> tuple[Harness, dict[int, Ran], App]:
        app, load = app_of(body, **options)
        testing = app.testing()
        opened.append(testing)
        harness = testing.__enter__()
        load.enqueue_many((n,) for n in numbers)
        ran = harness.run_pending()
        return harness, {orjson.loads(one.claim.row)["args"][0]: one for one in ran}, app

    yield call
    for testing in opened:
        testing.__exit__(None, None, None)


def kinds(ran: dict[int, Ran]) -> dict[int, str]:
    return {n: type(one.outcome).__name__ for n, one in ran.items()}


def test_handler_receives_full_batches_in_queue_order(run: Any) -> None:
    harness, ran, _ = run(lambda jobs: None, range(25))
    assert calls == [list(range(10)), list(range(10, 20)), list(range(20, 25))]
    assert set(kinds(ran).values()) == {"Completed"}
    assert harness.store.stats("default").totals["completed"] == 25


def test_batch_job_exposes_its_arguments_id_token_and_attempts(run: Any) -> None:
    seen: list[BatchJob] = []
    app, load = app_of(seen.extend)
    with app.testing() as harness:
        ref = load.options(job_id="order-7", max_attempts=9).enqueue(1, note="x")
        harness.run_pending()
    [job] = seen
    assert (job.id, job.queue, job.args, job.kwargs) == (ref.id, "default", [1], {"note": "x"})
    assert (job.token, job.attempt, job.max_attempts) == (1, 1, 9)
    assert job.enqueued_ms > 0
    assert "order-7" in repr(job)


def test_exception_fails_every_job_of_the_batch(run: Any) -> None:

    def body(jobs: list[BatchJob]) -> None:
        raise ValueError("down")

    harness, ran, app = run(body, range(3))
    assert set(kinds(ran).values()) == {"Retried"}
    harness.run_for(30)
    assert len(calls) == 3
    dead = list(app.jobs(state="dead"))
    assert len(dead) == 3
    assert {(job.errors[0]["error"], job.attempts) for job in dead} == {("down", 3)}


def test_each_job_can_have_its_own_outcome(run: Any) -> None:

    def body(jobs: list[BatchJob]) -> None:
        jobs[0].fail("bad row")
        jobs[1].dead("hopeless")
        jobs[2].retry(after=7)
        jobs[3].snooze(5)
        jobs[4].fail(KeyError("k"))

    _, ran, app = run(body, range(7))
    assert kinds(ran) == {
        0: "Retried",
        1: "Buried",
        2: "Retried",
        3: "Snoozed",
        4: "Retried",
        5: "Completed",
        6: "Completed",
    }
    assert ran[2].outcome.delay_ms == 7000  # type: ignore[union-attr]
    errors = {job.args[0]: job.errors[0] for job in app.jobs() if job.errors}
    assert (errors[0]["kind"], errors[0]["error"]) == ("JobFailed", "bad row")
    assert errors[4]["kind"] == "KeyError"


def test_jobs_marked_done_before_an_exception_are_completed(run: Any) -> None:

    def body(jobs: list[BatchJob]) -> None:
        for job in jobs[:2]:
            job.done()
        raise ValueError("half way")

    _, ran, _ = run(body, range(4))
    assert kinds(ran) == {0: "Completed", 1: "Completed", 2: "Retried", 3: "Retried"}


def test_returned_list_sets_each_outcome_unless_one_was_already_set(run: Any) -> None:

    def body(jobs: list[BatchJob]) -> list[Any]:
        jobs[3].fail("said before")
        return [1, Retry(after=3), Dead("no"), 4, Snooze(9), ValueError("five"), None]

    _, ran, app = run(body, range(7), result=True)
    assert kinds(ran) == {
        0: "Completed",
        1: "Retried",
        2: "Buried",
        3: "Retried",
        4: "Snoozed",
        5: "Retried",
        6: "Completed",
    }
    assert {job.args[0]: job.result for job in app.jobs(state="completed")} == {0: 1, 6: None}


@pytest.mark.parametrize(
    ("answer", "message"),
    [([1], "was called with 2 jobs and returned 1 results"), ("yes", "not str"), ({}, "not dict"), (True, "not bool")],
)
def test_return_value_that_does_not_match_the_batch_is_neither_retried_nor_bisected(
    run: Any, answer: Any, message: str
) -> None:
    _, _, app = run(lambda jobs: answer, range(2), bisect=True)
    dead = list(app.jobs(state=State.DEAD))
    assert [job.reason for job in dead] == ["bad_result"] * 2
    assert all(message in job.errors[0]["error"] for job in dead)
    assert calls == [[0, 1]]


def test_bisecting_builds_an_error_only_for_the_job_that_fails(run: Any) -> None:
    errors = []

    def backoff(attempt, error):
        errors.append(error)
        return 10

    run(lambda jobs: [1 / job.args[0] for job in jobs], range(8), bisect=True, backoff=backoff)
    assert len(errors) == 1


def test_array_has_one_row_per_job(run: Any) -> None:
    require("numpy")
    import numpy as np

    for answer, expected in [(np.eye(2), [[1, 0], [0, 1]]), (np.arange(2), [0, 1])]:
        _, _, app = run(lambda jobs, answer=answer: answer, range(2), result=True)
        jobs = sorted(app.jobs(state="completed"), key=lambda job: job.args)
        assert [np.asarray(app.ref(job.id).result()).tolist() for job in jobs] == expected
    for answer in (np.eye(3), np.array(2)):
        _, _, app = run(lambda jobs, answer=answer: answer, range(2))
        assert [job.reason for job in app.jobs(state="dead")] == ["bad_result"] * 2


def test_result_that_cannot_be_stored_kills_only_its_job(run: Any) -> None:
    _, ran, _ = run(lambda jobs: [1, object(), "x" * 70_000], range(3), result=True)
    assert kinds(ran) == {0: "Completed", 1: "Buried", 2: "Buried"}


@pytest.mark.parametrize(
    ("error", "kind"), [(Retry(after=2), "Retried"), (Dead("all"), "Buried"), (Snooze(5), "Snoozed")]
)
def test_retry_dead_and_snooze_apply_to_the_whole_batch_without_bisecting(
    run: Any, error: Exception, kind: str
) -> None:

    def body(jobs: list[BatchJob]) -> None:
        raise error

    _, ran, _ = run(body, range(4), bisect=True)
    assert set(kinds(ran).values()) == {kind}
    assert len(calls) == 1


def test_bisect_isolates_the_failing_jobs(run: Any) -> None:

    def body(jobs: list[BatchJob]) -> None:
        if {3, 7} & {job.args[0] for job in jobs}:
            raise ValueError("one of these")

    _, ran, _ = run(body, range(10), bisect=True)
    assert {n for n, kind in kinds(ran).items() if kind == "Retried"} == {3, 7}
    assert len(calls) == 13
    assert calls.count([3]) == calls.count([7]) == 1


def test_bisect_skips_jobs_that_have_an_outcome(run: Any) -> None:

    def body(jobs: list[BatchJob]) -> None:
        if len(jobs) == 4:
            jobs[0].done()
            raise ValueError("no")

    _, ran, _ = run(body, range(4), bisect=True)
    assert set(kinds(ran).values()) == {"Completed"}
    assert calls == [[0, 1, 2, 3], [1], [2, 3]]


def test_an_async_batch_handler_is_awaited() -> None:
    app = App("memory:")

    @app.job(batch=5, result=True)
    async def load(jobs: list[BatchJob]) -> list[int]:
        return [job.args[0] + 1 for job in jobs]

    with app.testing() as harness:
        refs = [load.enqueue(n) for n in range(3)]
        harness.run_pending()
        assert [ref.result(0) for ref in refs] == [1, 2, 3]


def test_jobs_of_other_handlers_run_outside_the_batch() -> None:
    app, load = app_of(lambda jobs: None)
    single: list[int] = []

    @app.job
    def other(n: int) -> None:
        single.append(n)

    with app.testing() as harness:
        for n in range(6):
            (other if n % 3 == 2 else load).enqueue(n)
        harness.run_pending()
    assert calls == [[0, 1, 3, 4]]
    assert single == [2, 5]


def test_batch_handler_can_be_called_directly_with_a_list() -> None:
    _, load = app_of(len)
    assert load([]) == 0


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"batch": 0}, "batch: expected a whole number from 1"),
        ({"batch": True}, "batch"),
        ({"batch": 20_000}, "from 1 to 10000"),
        ({"batch": None, "linger": 1}, "linger, bisect: these apply only to batch handlers"),
        ({"batch": None, "bisect": True}, "only to batch handlers"),
        ({"batch": 5, "linger": -1}, "linger"),
        ({"batch": 5, "linger": 90}, "linger: expected at most 60 s"),
        ({"batch": 5, "bisect": 1}, "bisect: expected True or False"),
    ],
)
def test_invalid_batch_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        app_of(lambda jobs: None, **options)


def test_function_that_does_not_accept_a_list_is_refused() -> None:
    app = App("memory:")

    def load(a: int, b: int) -> None:
        pass

    with pytest.raises(ConfigError, match="must accept one argument, the list of jobs"):
        app.job(batch=5)(load)  # type: ignore[arg-type]


def test_concurrent_pool_refuses_queues_with_batch_handlers() -> None:
    app, _ = app_of(lambda jobs: None, queue="bulk")
    wide = replace(Settings(), concurrency=5)
    with pytest.raises(ConfigError, match=r"handler 'load'.*is a batch handler.*start this pool with -c 1"):
        check_pool(app.registry, wide)
    app.job(name="one", threads=True)(print)
    with pytest.raises(ConfigError, match="give it workers of its own with `--dedicated bulk`"):
        check_pool(app.registry, wide)
    check_pool(app.registry, replace(wide, queues=(("default", 1),)))
    app.job(name="other", threads=True, queue="bulk")(print)
    with pytest.raises(ConfigError, match=r"give it a queue of its own \(other handlers are on bulk\)"):
        check_pool(app.registry, wide)


# -- gather


def claims(*specs: tuple[str, int]) -> list[Claim]:
    """Return a claim for each (handler, crashes) pair."""
    return [
        Claim("q", f"{n}", 1, stamp_row(pack_row(name, [n]), 0, None), crashes=crashes)
        for n, (name, crashes) in enumerate(specs)
    ]


def test_gather_collects_jobs_of_one_handler_and_keeps_the_others_in_order() -> None:
    app, _ = app_of(lambda jobs: None, batch=4, linger=0.001)
    app.job(name="other")(print)
    runner = Runner(app.registry, Settings())
    first, *rest = runner.prepare_all(claims(("load", 0), ("other", 0), ("load", 0), ("load", 1)))[0]
    more = [
        [
            Claim("q", "x", 1, stamp_row(pack_row("load", [9]), 0, None)),
            Claim("q", "y", 1, stamp_row(pack_row("other", []), 0, None)),
        ]
    ]
    asked: list[int] = []
    tail = deque(rest)

    def claim_more(want: int) -> bool:
        asked.append(want)
        came = runner.prepare_all(more.pop())[0] if more else []
        tail.extend(came)
        return bool(came)

    group = gather(first, tail, claim_more, lambda seconds: False)
    assert [one.claim.id for one in group] == ["0", "2", "x"]
    assert [one.claim.id for one in tail] == ["1", "3", "y"]
    assert asked == [2, 1]


def test_job_that_crashed_before_runs_alone() -> None:
    """Otherwise the other jobs would be charged for its next crash too."""
    app, _ = app_of(lambda jobs: None)
    runner = Runner(app.registry, Settings())
    first, *rest = runner.prepare_all(claims(("load", 1), ("load", 0)))[0]
    group = gather(first, deque(rest), lambda want: pytest.fail("claims"), lambda seconds: True)
    assert group == [first]


@pytest.mark.parametrize(
    ("change", "results", "state"),
    [
        (list.reverse, [1, 2], "dead"),
        (list.reverse, [ValueError(), None], "dead"),
        (list.reverse, [None, None], "completed"),
        (list.reverse, None, "completed"),
        (list.clear, [1, 2], "completed"),
    ],
)
def test_different_results_for_a_reordered_list_are_refused(change, results, state):
    app = App("memory:")
    save = app.job(name="save", batch=2, result=True)(lambda jobs: change(jobs) or results)
    with app.testing(raises=False) as jobs:
        refs = [save.enqueue(n) for n in (1, 2)]
        jobs.run_for("1m")
        for job in (ref.get() for ref in refs):
            assert job.state == state
            assert state == "completed" or "job.done(result)" in job.errors[0]["error"]


@pytest.mark.parametrize(("results", "dead"), [([1, 2], 0), ([ValueError(), None], 2)])
def test_results_that_are_not_kept_need_no_order(results, dead):
    app = App("memory:")
    save = app.job(name="save", batch=2)(lambda jobs: jobs.reverse() or results)
    with app.testing(raises=False) as jobs:
        save.enqueue_many([(1,), (2,)])
        jobs.run_for("1m")
        totals = app.store.stats("default").totals
        assert (totals["completed"], totals["dead"]) == (2 - dead, dead)
