"""A replay does nothing new until it has reached the job's position. `tests/guarantees` deploys random changes."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from batchq import BatchqError, ResultCode, Retry, State, current_job, fixed
from batchq.client.wait_reasons import needs_deployment
from tests.support.ordering import work_until_waited_for


@pytest.fixture
def start(app, harness, note):
    """Return a function that starts a job. Its code is a list of names, in which those of waits are capitalized."""

    def start(code, **options):
        def work():
            job = current_job()
            for name in code:
                job.wait_for(name, timeout=3600) if name.isupper() else job.step(name, note, name)

        ref = app.job(result=True, **options)(work).enqueue()
        harness.run_pending()
        return ref

    return start


@pytest.mark.parametrize(
    ("new", "message", "parks_any_job"),
    [
        ("NaW", "The wait 'N' is new", True),
        ("aV", "The wait 'V' is new", True),
        ("naWb", "The step 'n' is new", False),
        ("aaWb", "The step 'a#2' is new", False),
        ("a", "The handler returned", False),
    ],
)
@pytest.mark.parametrize("durable", [False, True])
def test_a_job_is_parked_until_code_arrives_that_fits(harness, start, calls, new, message, parks_any_job, durable):
    ref = start(code := [*"aWb"], durable=durable)
    code[:] = new
    ref.signal("W")
    harness.run_for(600)
    harness.advance(7200)
    harness.run_pending()
    if not (durable or parks_any_job):
        assert ref.status() is not State.DELAYED
        return
    error = ref.get().errors[0]["error"]
    assert (needs_deployment(ref.get()), calls) == ("changed_steps", ["a"])
    assert error.startswith(f"{message}, but the replay has not reached the wait 'W'")
    assert ref.signal("other")
    code[:] = "aWb"
    ref.result()
    assert calls == ["a", "b"]


def test_a_parked_job_keeps_its_unique_key(app, harness):
    names = ["approval"]
    work = app.job(name="work", durable=True, unique=True)(lambda: current_job().sleep(names[0], 1))
    ref = work.enqueue()
    harness.run_pending()
    names[0] = "renamed"
    harness.run_for(60)
    assert work.enqueue().id == ref.id


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("durable", [False, True])
def test_only_a_durable_job_is_parked_at_a_new_wait_without_a_timeout(app, harness, caplog, durable, is_async):
    names = ["old"]

    def work():
        current_job().wait_for(names[0])

    async def awork():
        await current_job().await_for(names[0])

    ref = app.job(name="work", durable=durable, result=True)(awork if is_async else work).enqueue()
    harness.run_pending()
    names[0] = "new"
    ref.signal("old")
    harness.run_pending()
    ref.signal("new")
    harness.run_for(120)
    assert ref.status() is (State.DELAYED if durable else State.COMPLETED)
    assert ("step_out_of_order" in caplog.text) is not durable


def test_without_durable_the_last_saved_step_may_be_removed(app, harness, note, calls, caplog):
    names = ["a", "b"]

    @app.job(result=True, backoff=fixed(1))
    def work():
        for name in names:
            current_job().step(name, note, name)
        if "b" in names:
            raise Retry
        current_job().sleep("pause", 1)

    ref = work.enqueue()
    harness.run_pending()
    names[:] = ["a", "c", "d"]
    ref.result()
    assert (calls, caplog.text.count("step_out_of_order")) == (["a", "b", "c", "d"], 1)


@pytest.mark.parametrize("is_parked", [False, True])
def test_a_restart_frees_a_job_from_a_removed_wait(app, harness, start, calls, is_parked):
    ref = start(code := [*"aWb"], durable=True)
    code.remove("W")
    harness.run_for(3700 if is_parked else 0)
    assert app.restart(ref.id, "W", args=[]) is ResultCode.REFUSED
    assert app.restart(ref.id, "W") is ResultCode.OK
    harness.run_pending()
    assert (ref.status(), calls) == (State.COMPLETED, ["a", "b"])


def test_a_step_that_was_not_saved_or_ran_in_a_thread_is_no_mismatch(app, harness, note, calls):
    def interrupted():
        calls.append("interrupted")
        raise SystemExit

    @app.job(durable=True, result=True)
    def work():
        job = current_job()
        with suppress(SystemExit):
            job.step("interrupted", interrupted)
        job.step("a", note, "a")
        name = f"thread {len(calls)}"
        ThreadPoolExecutor().submit(job.step, name, note, "thread").result()
        job.sleep("pause", 1)

    work.enqueue().result()
    assert calls == ["interrupted", "a", "thread", "interrupted", "thread"]


def test_a_task_lets_the_others_reach_the_position(app, harness, note, calls):
    answers = []

    async def quick():
        job = current_job()
        await job.await_for("go")
        answers.append(await job.apatched("new"))
        await job.astep("last", note, "last")

    async def slow():
        await work_until_waited_for()
        await current_job().await_for("other")

    @app.job(durable=True, result=True)
    async def work():
        await asyncio.gather(quick(), slow())

    ref = work.enqueue()
    harness.run_pending()
    ref.signal("go")
    harness.run_pending()
    assert (ref.get().waits_for, answers, calls) == (("other",), [True], ["last"])


def test_a_snapshot_shows_whether_new_code_fits(app, harness, start, calls):
    ref = start(code := [*"aWb"], durable=True)
    ref.signal("W")
    snapshot = harness.snapshot(ref.id)
    for fitting in ("aWb", "Wc", "Wab"):
        code[:] = fitting
        with app.testing() as other:
            other.replay(snapshot)
    for code[:], message in (("naW", "step 'n' is new"), ("a", "handler returned")):
        with pytest.raises(BatchqError, match=message):
            harness.replay(snapshot)
    with pytest.raises(BatchqError, match="UnknownHandler"):
        harness.replay(json.dumps(json.loads(snapshot) | {"row": {"t": 1, "job": "gone"}}))
    with pytest.raises(BatchqError, match="expected the text"):
        harness.replay("[]")
    assert calls == ["a"]
