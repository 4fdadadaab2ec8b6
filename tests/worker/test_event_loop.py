"""The concurrent worker's choice of event loop, and an application's changes to it."""

import pytest

from batchq.core.formats.states import State
from tests.support.pools import on_spool
from tests.support.rig import Rig

APP = """
import asyncio, signal


@app.job
async def names_its_loop():
    open("loop", "w").write(type(asyncio.get_running_loop()).__module__.partition(".")[0])


@app.job(max_attempts=1, timeout=0.1)
async def hangs():
    await asyncio.Event().wait()


@app.job
async def ends():
    note("E")
"""


@on_spool
def test_uvloop_is_used_unless_it_is_turned_off(rig: Rig) -> None:
    pytest.importorskip("uvloop")
    rig.app(APP)
    for flags, expected in (((), "uvloop"), (("--no-uvloop",), "asyncio")):
        rig.enqueue("names_its_loop")
        rig.run_burst("-c", "2", *flags)
        assert (rig.folder / "loop").read_text() == expected


SIGNAL_HANDLER = """
@app.on_worker_start
async def listen():
    asyncio.get_running_loop().add_signal_handler(signal.SIGWINCH, print)
"""


@on_spool
def test_timeout_cancels_a_task_after_the_app_adds_a_signal_handler(rig: Rig) -> None:
    rig.app(APP + SIGNAL_HANDLER)
    job = rig.enqueue("hangs")
    # With this grace period, only the cancellation can end the job.
    rig.run_burst("-c", "2", "--grace", "1h")
    assert rig.job(job).state is State.DEAD
    assert [error["kind"] for error in rig.job(job).errors] == ["JobTimeout"]


TASK_FACTORY = """
cancelled = []


def cancel_the_first_job(loop, coroutine, **options):
    task = asyncio.Task(coroutine, loop=loop, **options)
    if coroutine.__qualname__ == "ConcurrentWorker._call" and not cancelled:
        cancelled.append(task.cancel())
    return task


@app.on_worker_start
async def install():
    asyncio.get_running_loop().set_task_factory(cancel_the_first_job)
"""


@on_spool
def test_job_whose_task_is_cancelled_before_it_starts_is_released(rig: Rig) -> None:
    """This also shows that the application's task factory creates the tasks."""
    rig.app(APP + TASK_FACTORY)
    job = rig.enqueue("ends")
    rig.run_burst("-c", "2")
    assert [(entry.job, entry.attempt) for entry in rig.ledger.ends()] == [(job, 1)]
    assert rig.stats().totals["released"] == 1
