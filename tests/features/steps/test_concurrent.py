"""Steps, sleeps and waits that an async handler runs at the same time."""

import asyncio
import gc
from unittest import mock

import pytest

from batchq import JobDead, State, current_job, fixed


@pytest.fixture
def slow(calls):
    async def slow(value, turns=0):
        calls.append(value)
        for _ in range(turns):
            await asyncio.sleep(0)
        return value

    return slow


@pytest.mark.parametrize("stops", [False, True])
def test_gathered_steps_keep_their_numbers_whatever_ends_first(app, harness, slow, calls, stops):
    @app.job(result=True)
    async def work():
        job = current_job()
        first = await asyncio.gather(*(job.astep("x", slow, n, 900 - 300 * n) for n in range(4)))
        return [*first, *await asyncio.gather(job.astep("x", slow, 4), job.asleep("pause", 1))]

    harness.yield_at_checkpoints = stops
    assert work.enqueue().result() == [0, 1, 2, 3, 4, None]
    assert sorted(calls) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("how", ["gather", "return_exceptions", "task group"])
def test_a_job_is_suspended_only_when_all_its_tasks_wait(app, harness, slow, calls, how):
    async def chain():
        return [await current_job().astep(name, slow, name, 200) for name in "ab"]

    @app.job(result=True, max_attempts=1)
    async def work():
        job = current_job()
        parts = [job.await_for("x"), job.await_for("y"), job.asleep("pause", 5), chain()]
        if how != "task group":
            return await asyncio.gather(*parts, return_exceptions=how == "return_exceptions")
        async with asyncio.TaskGroup() as group:
            tasks = list(map(group.create_task, parts))
        return [task.result() for task in tasks]

    ref = work.enqueue()
    harness.run_pending()
    assert (ref.get().waits_for, ref.get().since_ms - harness.store.now_ms(), calls) == (("x", "y"), 5000, ["a", "b"])
    ref.signal("y", 2)
    harness.run_for(60)
    assert ref.get().waits_for == ("x",)
    ref.signal("x", 1)
    assert (ref.result(), calls) == ([1, 2, None, ["a", "b"]], ["a", "b"])


def test_the_first_of_two_signals_wins_a_race(app, harness):
    @app.job(result=True)
    async def work():
        job = current_job()
        tasks = [asyncio.create_task(job.await_for(name)) for name in ("approve", "reject")]
        [done], [other] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        other.cancel()
        await job.asleep("pause", 5)
        return done.result()

    ref = work.enqueue()
    harness.run_pending()
    ref.signal("reject", "no")
    harness.run_pending()
    assert ref.get().waits_for == ()
    ref.signal("approve", "too late")
    assert ref.result() == "no"


def test_a_failed_step_lets_the_others_finish_and_is_retried(app, harness, slow, calls):
    async def flaky():
        calls.append("flaky")
        if calls.count("flaky") == 1:
            raise OSError

    @app.job(result=True, backoff=fixed(1))
    async def work():
        job = current_job()
        return await asyncio.gather(job.astep("a", flaky), job.astep("b", slow, "b", 500), job.asleep("pause", 30))

    ref = work.enqueue()
    harness.run_pending()
    assert (ref.status(), ref.get().errors[0]["kind"]) == (State.DELAYED, "OSError")
    assert (ref.result(), calls) == ([None, "b", None], ["flaky", "b", "flaky"])


def test_a_failure_that_gather_returned_is_replayed(app, harness, calls):
    async def fail():
        calls.append("fail")
        raise KeyError("price")

    async def helper():
        await current_job().astep("b", fail)

    @app.job(result=True)
    async def work():
        errors = await asyncio.gather(current_job().astep("a", fail), helper(), return_exceptions=True)
        await current_job().asleep("pause", 1)
        return list(map(repr, errors))

    assert (work.enqueue().result(), calls) == (["KeyError('price')"] * 2, ["fail"] * 2)


def test_tasks_cannot_share_a_name(app, harness, slow):
    async def process(n):
        await current_job().astep("ship", slow, n)

    @app.job(result=True, max_attempts=1)
    async def work():
        await asyncio.gather(process(1), process(2))

    with pytest.raises(JobDead, match="several tasks"):
        work.enqueue().result()


async def race(**calls):
    """Return the names of the calls that ended first, and cancel the others."""
    tasks = {asyncio.create_task(call): name for name, call in calls.items()}
    done, others = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in others:
        task.cancel()
    for task in done:
        task.result()
    return sorted(tasks[task] for task in done)


@pytest.mark.parametrize(("sent_after", "expected"), [(5, ["signal"]), (15, ["sleep"])])
@pytest.mark.parametrize("is_resumed_late", [False, True])
def test_a_race_has_the_same_winner_on_every_replay(app, harness, calls, sent_after, expected, is_resumed_late):
    @app.job
    async def work():
        job = current_job()
        calls.append(await race(sleep=job.asleep("deadline", 10), signal=job.await_for("approve")))
        await job.asleep("pause", 60)

    ref = work.enqueue()
    harness.run_pending()
    (harness.advance if is_resumed_late else harness.run_for)(sent_after)
    ref.signal("approve")
    if is_resumed_late:
        harness.advance(20)
    harness.run_for(100)
    assert calls == [expected, expected]


def test_steps_that_raced_end_in_the_same_order_on_a_replay(app, harness, slow, calls):
    winners = []

    @app.job
    async def work():
        job = current_job()
        tasks = [asyncio.create_task(job.astep(name, slow, name, turns)) for name, turns in (("a", 5000), ("b", 0))]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        winners.append([task.result() for task in done])
        await asyncio.gather(*tasks)
        await job.asleep("pause", 1)

    work.enqueue()
    harness.run_for(10)
    assert (winners, calls) == ([["b"], ["b"]], ["a", "b"])


def test_a_step_that_lost_a_race_does_not_start_again(app, harness, slow, calls):
    async def hang():
        calls.append("hang")
        await asyncio.Event().wait()

    @app.job
    async def work():
        job = current_job()
        await race(first=job.astep("hang", hang), second=job.astep("quick", slow, "quick"))
        await job.asleep("pause", 1)

    work.enqueue()
    harness.run_for(10)
    assert calls == ["hang", "quick"]


@pytest.mark.parametrize("runs_between", [False, True])
def test_a_wait_that_lost_a_race_takes_no_signal(app, harness, runs_between):
    @app.job(result=True)
    async def work():
        job = current_job()
        return [await race(add=job.await_for("add"), remove=job.await_for("remove")) for _ in range(4)]

    ref, names = work.enqueue(), ["remove", "add", "add", "remove"]
    for name in names:
        ref.signal(name)
        (harness.run_for if runs_between else harness.advance)(1)
    harness.run_pending()
    assert ref.result(timeout=0) == [[name] for name in names]


@pytest.mark.gate
def test_asyncio_logs_no_error_about_a_suspended_race(app, harness, caplog):
    @app.job
    async def work():
        await race(yes=current_job().await_for("yes"), no=current_job().await_for("no"))

    work.enqueue()
    harness.run_pending()
    gc.collect()
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == []


@pytest.mark.gate
def test_the_cost_of_a_replay_grows_with_its_calls_and_not_with_their_square(app, harness, slow):
    @app.job
    async def work(count):
        job = current_job()
        waits = [job.await_for(f"signal {n}") for n in range(count)]
        await asyncio.gather(*waits, *(job.astep("x", slow, n) for n in range(count)))

    def callbacks_of_a_replay(count):
        ref = work.enqueue(count)
        harness.run_pending()
        ref.signal("signal 0")
        with mock.patch.object(asyncio.Handle, "_run", autospec=True, side_effect=asyncio.Handle._run) as run:
            harness.run_pending()
        return run.call_count

    assert callbacks_of_a_replay(40) < 5 * callbacks_of_a_replay(10)


@pytest.mark.parametrize("together", ["gather", "task group"])
@pytest.mark.parametrize("failure", ["children", "step", "timeout"])
def test_a_final_failure_among_several_tasks_is_not_retried(app, harness, slow, calls, failure, together):
    @app.job(max_attempts=1)
    async def fail():
        raise OSError("refused")

    @app.job(durable=True, max_attempts=3, backoff=fixed(1))
    async def work():
        job = current_job()
        start = {
            "children": lambda name: job.ainvoke(name, fail),
            "step": lambda name: job.astep(name, fail),
            "timeout": lambda name: job.await_for(name, timeout=1),
        }[failure]
        try:
            if together == "gather":
                await asyncio.gather(start("a"), start("b"))
            async with asyncio.TaskGroup() as group:
                group.create_task(start("a"))
                group.create_task(start("b"))
        except Exception:
            await job.astep("undo", slow, "undo")
            await job.asleep("pause", 5)
            calls.append("raise")
            raise

    ref = work.enqueue()
    harness.run_for(60)
    assert (ref.status(), calls) == (State.DEAD, ["undo", "raise"])
