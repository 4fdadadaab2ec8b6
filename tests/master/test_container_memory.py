"""One job that uses too much memory must not kill the jobs beside it. The tests play the kernel's part."""

import signal
import sys

import pytest

from batchq.core.formats.states import State
from batchq.job import Lost
from tests.support.operations import an_error, promote_all
from tests.support.pools import on_redis, on_spool
from tests.support.snippets import HELD, HOUR_MS, override

IN_CONTAINER = """
import pathlib
from batchq.system import memory

memory.CGROUP_ROOT, memory.OWN_CGROUP = pathlib.Path("."), pathlib.Path("own")
read_used_bytes = memory.ContainerMemory.used_bytes

def used_bytes(self):
    used = read_used_bytes(self)
    with open("checks", "a") as checks:
        checks.write(".")
    return used

memory.ContainerMemory.used_bytes = used_bytes

GROW = "import time; kept = b'x' * (100 << 20); open('grown', 'w').close(); time.sleep(3600)"

@app.job(max_attempts=1)
def grow(in_subprocess):
    subprocess.run([sys.executable, "-c", GROW]) if in_subprocess else exec(GROW)
"""


def use_memory(rig, mib):
    """Set the container's use, and wait until the master has acted on it."""
    (rig.folder / "draft").write_text(str(mib << 20))
    (rig.folder / "draft").replace(rig.folder / "memory.current")
    checks = (rig.folder / "checks").stat().st_size
    rig.until(lambda: (rig.folder / "checks").stat().st_size >= checks + 3, "the master has checked")


@pytest.mark.slow_variants("True")
@on_spool
@pytest.mark.parametrize("in_subprocess", [False, True])
def test_only_the_largest_worker_is_killed_near_the_limit(rig, in_subprocess):
    for name, text in {"own": "0::/", "memory.oom.group": "1", "memory.max": str(1000 << 20), "checks": ""}.items():
        (rig.folder / name).write_text(text)
    rig.app(IN_CONTAINER + HELD)
    pool = rig.start(n=2)
    innocent = rig.enqueue("held")
    rig.until_started(innocent)
    culprit = rig.enqueue("grow", in_subprocess)
    rig.until((rig.folder / "grown").exists, "the job has grown")
    use_memory(rig, 940)
    assert not pool.lines("killed")
    use_memory(rig, 960)
    rig.until_counts(dead=1)
    assert "running out of memory (960 of 1000 MiB)" in rig.job(culprit).errors[0]["error"]
    # The container is still full, but not because of a worker.
    use_memory(rig, 990)
    assert len(pool.lines("killed")) == 1
    rig.release()
    rig.until_counts(done=1, crashed=1, lost=0)
    assert len(rig.ledger.starts(innocent)) == 1


PRELOADED = """
import mmap

TABLE = bytearray(b"x" * (80 << 20))

@app.job(max_attempts=1)
def copy_pages():
    TABLE[::4096] = bytes(len(TABLE) // 4096)
    note("S")
    hold("never")

@app.job(max_attempts=1)
def map_file():
    with open("large", "w+b") as file:
        file.truncate(150 << 20)
        mapped = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    mapped[::4096]
    note("S")
    hold("never")
"""


@on_spool
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has containers")
def test_copied_pages_count_and_mapped_files_do_not(rig):
    for name, text in {"own": "0::/", "memory.oom.group": "1", "memory.max": str(1000 << 20), "checks": ""}.items():
        (rig.folder / name).write_text(text)
    rig.app(IN_CONTAINER + PRELOADED)
    pool = rig.start(n=2)
    innocent, culprit = rig.enqueue("map_file"), rig.enqueue("copy_pages")
    rig.until_started(innocent)
    rig.until_started(culprit)
    use_memory(rig, 960)
    rig.until_counts(dead=1)
    use_memory(rig, 990)
    assert rig.job(culprit).state == State.DEAD
    assert len(pool.lines("killed")) == 1


SUSPECTS = """
def work(name):
    note("S")
    hold(name)

@app.job(backoff=fixed(0))
def large():
    work("never")

@app.job(backoff=fixed(0))
def report():
    work("release")

@app.job
def short(): ...
""" + override("batchq.worker.suspects", SNOOZE_S=0.1)


@pytest.mark.slow_variants("threads")
@on_redis
@pytest.mark.parametrize("workers", [("-n", "3"), ("--concurrency", "3", "--threads")], ids=["processes", "threads"])
def test_jobs_that_were_lost_together_twice_run_apart_even_in_different_queues(rig, workers):
    rig.app(SUSPECTS)

    def start():
        options = ("--pid-file", "pool.pid", "--max-lost", "3", "-q", "default,reports")
        return rig.start(*options, *workers, ready=False)

    def kill(pool):
        pool.send(signal.SIGKILL)
        pool.wait()
        rig.until_clean()

    culprit, innocent = rig.enqueue("large"), rig.enqueue("report", queue="reports")
    for times in (1, 2):
        pool = start()
        rig.until_started(culprit, times)
        rig.until_started(innocent, times)
        kill(pool)
    rig.store.pause("reports")
    pool = start()
    rig.until_started(culprit, 3)
    rig.store.resume("reports")
    rig.enqueue("short")
    rig.until_counts(done=1)
    rig.until(lambda: rig.stats("reports").totals["snoozed"] >= 2, "the innocent job waits")
    kill(pool)
    assert len(rig.ledger.starts(innocent)) == 2
    rig.release()
    start()
    rig.until_counts("reports", done=1, dead=0)
    rig.until_counts(dead=1)
    dead = rig.job(culprit)
    assert (dead.state, dead.reason) == (State.DEAD, "poison")
    assert "memory limit" in dead.errors[0]["error"]


BATCH = """
@app.job(batch=10, backoff=fixed(0))
def store(jobs):
    with open("sizes", "a") as sizes:
        sizes.write(f"{len(jobs)} ")
"""


@on_spool
def test_batch_handler_gets_a_job_alone_once_it_was_lost_twice(rig):
    rig.app(BATCH)
    rig.enqueue_many("store", [()] * 3)
    for worker in ("first", "second"):
        rig.store.register("default", worker, HOUR_MS)
        claims = rig.store.claim("default", worker, 3, 0).claims
        rig.store.acknowledge("default", worker, [Lost(claim, 0, 10, an_error()) for claim in claims])
        promote_all(rig.store, "default")
    rig.until_counts(lost=6)
    rig.run_burst()
    assert (rig.folder / "sizes").read_text() == "1 1 1 "
