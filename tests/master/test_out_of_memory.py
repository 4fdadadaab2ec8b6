"""Tests for workers that run out of memory."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.core.formats.states import State
from batchq.system.memory import WORKER_OOM_OFFSET
from tests.support.rig import Rig
from tests.support.waiting import until

APP = """
@app.job(max_attempts=1)
def grow(mib):
    note("S")
    kept = bytearray(mib << 20)
    for at in range(0, len(kept), 4096):
        kept[at] = 1
    os.kill(os.getpid(), signal.SIGKILL)


@app.job
def short():
    note("S")
    note("E")
"""

LIMIT_MIB = 192


@pytest.fixture
def group() -> Iterator[Path]:
    """A control group with a memory limit, in the version that this host supports."""
    kinds = (
        (Path("/sys/fs/cgroup/memory"), "memory.limit_in_bytes"),
        (Path("/sys/fs/cgroup"), "memory.max"),
    )
    for root, limit in kinds:
        made = root / f"batchq-{os.getpid()}"
        try:
            made.mkdir()
            (made / limit).write_text(str(LIMIT_MIB << 20))
        except OSError:
            with contextlib.suppress(OSError):
                made.rmdir()
            continue
        with contextlib.suppress(OSError):
            (made / "memory.swap.max").write_text("0")
        yield made
        until(lambda made=made: not (made / "cgroup.procs").read_text(), "the control group is empty")
        made.rmdir()
        return
    pytest.skip("cannot create a control group on this host")


@pytest.mark.skipif(not os.path.exists("/proc/self/oom_score_adj"), reason="Linux only")
def test_workers_have_a_higher_oom_score_than_the_master(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    pool = redis_rig.start(n=2)
    [master, *workers] = [int(Path(f"/proc/{pid}/oom_score_adj").read_text()) for pid in (pool.pid, *pool.workers())]
    assert workers == [min(1000, master + WORKER_OOM_OFFSET)] * 2
    assert pool.stop() == 0


def test_crash_error_includes_the_peak_memory(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    job = redis_rig.enqueue("grow", 100)
    redis_rig.run_burst()
    dead = redis_rig.job(job)
    assert dead.state is State.DEAD
    text = dead.errors[0]["error"]
    assert "SIGKILL" in text
    peak = int(text.rpartition("peak memory ")[2].removesuffix(" MiB"))
    assert 100 <= peak < 250


def test_oom_kill_is_named_in_the_error_and_the_pool_continues(group: Path, redis_rig: Rig) -> None:
    redis_rig.app(APP)
    job = redis_rig.enqueue("grow", 2 * LIMIT_MIB)
    enter = f'echo $$ > {group}/cgroup.procs && exec "$@"'
    pool = redis_rig.start(n=2, before=("sh", "-c", enter, "sh"))
    redis_rig.until_counts(dead=1)
    text = redis_rig.job(job).errors[0]["error"]
    assert "SIGKILL: out of memory" in text
    redis_rig.enqueue_many("short", [()] * 20)
    redis_rig.until_counts(done=20)
    assert pool.process.poll() is None
    assert pool.stop() == 0
