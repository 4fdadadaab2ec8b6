"""Steps, sleeps and waits that an async handler runs at the same time."""

import asyncio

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
