"""Tests for starting a pool, its worker hooks, and failures during startup."""

import signal

import pytest

from tests.support.pools import on_spool
from tests.support.rig import Rig
from tests.support.servers import free_port
from tests.support.snippets import override

pytestmark = pytest.mark.cold

NOOP = "@app.job\ndef noop(): note('S')\n"


@on_spool
def test_workers_that_cannot_start_end_the_pool(rig: Rig) -> None:
    rig.app(NOOP + "\n@app.on_worker_start\ndef connect():\n    raise RuntimeError('no database at db:5432')\n")
    job = rig.enqueue("noop")
    pool = rig.start(n=2, ready=False)
    assert pool.wait() == 3
    rig.until_clean()
    [line] = pool.lines("workers_cant_start")
    assert "70" in line
    assert "no database at db:5432" in pool.log()
    assert 5 <= len(pool.lines("worker_failed")) <= 10
    assert rig.job(job).attempt == 0


@on_spool
def test_workers_are_published_as_soon_as_they_start(rig: Rig) -> None:
    """Otherwise `batchq workers` would list none until the next periodic report."""
    rig.app(NOOP + override("batchq.master.tasks.maintenance", PUBLISH_S=3600))
    pool = rig.start()
    [report] = rig.until(lambda: [one for one in rig.store.masters() if one["workers"]], "the worker is published")
    assert [worker["pid"] for worker in report["workers"]] == pool.workers()


def test_one_worker_that_cannot_start_does_not_end_the_others(redis_rig: Rig) -> None:
    redis_rig.app(
        NOOP
        + """
@app.on_worker_start
def be_first():
    try:
        os.close(os.open("first", os.O_CREAT | os.O_EXCL))
    except OSError:
        hold()
        raise
"""
    )
    pool = redis_rig.start(n=2, ready=False)
    redis_rig.until_started(redis_rig.enqueue("noop"))
    redis_rig.release()
    redis_rig.until(lambda: len(pool.lines("worker_failed")) >= 5, "the other failed often")
    assert pool.process.poll() is None
    job = redis_rig.enqueue("noop")
    redis_rig.until_started(job)
    assert pool.stop() == 0


@on_spool
def test_start_dead_and_stop_hooks_run_in_order_in_the_worker(rig: Rig) -> None:
    rig.app(
        """
def record(line):
    os.write(_ledger, f"{line} - 0 0 {os.getpid()} 0\\n".encode())

@app.on_worker_start
def begin():
    record("start-hook")

@app.on_worker_stop
def finish():
    record("stop-hook")

@app.on_dead
def on_dead(job):
    record(f"dead-hook:{job.id}")

@app.job(max_attempts=1)
def fails():
    note("S")
    raise ValueError("always")
"""
    )
    job = rig.enqueue("fails")
    rig.run_burst()
    assert [entry.kind for entry in rig.ledger.entries()] == ["start-hook", "S", f"dead-hook:{job}", "stop-hook"]
    assert len({entry.pid for entry in rig.ledger.entries()}) == 1


@on_spool
def test_import_error_exits_with_3_and_no_traceback(rig: Rig) -> None:
    rig.app("import no_such_module_anywhere\n")
    pool = rig.start(ready=False)
    assert pool.wait() == 3
    assert "no_such_module_anywhere" in pool.log()
    assert "Traceback" not in pool.log()


def test_unreachable_store_without_a_fallback_exits_with_4(redis_rig: Rig) -> None:
    redis_rig.app(NOOP)
    port = free_port()
    pool = redis_rig.start("--no-fallback", "--url", f"redis://127.0.0.1:{port}/0", ready=False)
    assert pool.wait() == 4
    assert str(port) in pool.log()


def test_memory_store_is_refused(redis_rig: Rig) -> None:
    redis_rig.app(NOOP)
    pool = redis_rig.start("--url", "memory:", ready=False)
    assert pool.wait() == 2
    assert "memory" in pool.log()


def test_failed_fork_is_retried(redis_rig: Rig) -> None:
    redis_rig.app(
        NOOP
        + """
_fork, _forks = os.fork, []

def fork():
    _forks.append(1)
    if len(_forks) == 2:
        raise OSError(11, "Resource temporarily unavailable")
    return _fork()

os.fork = fork
"""
    )
    pool = redis_rig.start(n=2)
    [line] = pool.lines("fork_failed")
    assert "temporarily unavailable" in line
    job = redis_rig.enqueue("noop")
    redis_rig.until_started(job)
    assert pool.stop() == 0


NO_MEMORY = """
import errno, mmap

def map_unless_full(*args, original=mmap.mmap, **options):
    if os.path.exists("full"):
        raise OSError(errno.ENOMEM, "Cannot allocate memory")
    return original(*args, **options)

mmap.mmap = map_unless_full
"""


@on_spool
def test_master_without_memory_for_another_worker_keeps_the_others(rig):
    rig.app(NOOP + NO_MEMORY)
    pool = rig.start(n=1)
    rig.release("full")
    pool.send(signal.SIGTTIN)
    rig.until(lambda: pool.lines("fork_failed") or pool.process.poll(), "the master has tried to add a worker")
    assert "Cannot allocate memory" in pool.lines("fork_failed")[0]
    rig.until_started(rig.enqueue("noop"))
    assert pool.stop() == 0


@on_spool
def test_signals_that_do_not_stop_a_pool_are_handled_after_the_import(rig: Rig) -> None:
    rig.app("open('importing', 'w').close()\nhold()")
    pool = rig.start(ready=False)
    rig.until((rig.folder / "importing").exists, "the import has begun")
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        pool.send(number)
    rig.release()
    rig.until(lambda: pool.lines("reloaded") or pool.process.poll(), "the pool has reloaded")
    assert len(pool.lines("scoreboard")) == 1
    assert pool.stop() == 0
