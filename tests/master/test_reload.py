"""Tests for reloading a pool's code with SIGHUP."""

import os
import signal
import sys
from pathlib import Path

import pytest

import batchq
from batchq.core.formats.states import State
from batchq.system import scoreboard
from batchq.system.parent import start_time_of
from batchq.system.scoreboard import Scoreboard
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Pool, Rig
from tests.support.servers import Server
from tests.support.snippets import override
from tests.support.startup import python_path
from tests.support.waiting import let_pass

APP = """
VERSION = %r
while os.path.exists(f"hold-import-{os.getpid()}"):
    open("importing", "w").close()
    time.sleep(0.01)

if os.path.exists("import.fifo"):
    open("checking", "w").close()
    # Blocks until the test opens the FIFO for writing.
    os.close(os.open("import.fifo", os.O_RDONLY))


@app.job
def gated():
    note("S")
    while not os.path.exists("gate"):
        time.sleep(0.01)
    note("E")


@app.job
def version():
    note("S" + VERSION)


@app.job
def work():
    note("S")
    time.sleep(0.004)
    note("E")


@app.job(timeout=2, max_attempts=1)
def slow():
    note("S")
    time.sleep(3600)
"""


def write(rig: Rig, version: str) -> None:
    rig.app(APP % version)
    # Versions of equal length that are written in the same second share cached bytecode (PEP 552).
    for cached in (rig.folder / "__pycache__").glob("app.*"):
        cached.unlink()


def reload(rig: Rig, pool: Pool, times: int = 1) -> None:
    """Reload the pool, and wait until the new workers have taken over."""
    before = len(pool.lines("reloaded"))
    pool.send(signal.SIGHUP)
    rig.until(lambda: len(pool.lines("reloaded")) >= before + times, "the pool has reloaded")


@pytest.mark.smoke
@pytest.mark.usefixtures("both_launchers")
def test_reload_runs_new_code_and_leaves_running_jobs_alone(rig: Rig) -> None:
    write(rig, "1")
    job = rig.enqueue("gated")
    pid_file = rig.folder / "pool.pid"
    pool = rig.start("--lease", "600ms", "--pid-file", str(pid_file), n=2)
    worker = rig.until_started(job)
    first = rig.enqueue("version")
    rig.until(lambda: rig.ledger.entries("S1", first), "old code ran")
    write(rig, "2")
    reload(rig, pool)
    assert int(pid_file.read_text()) == pool.pid
    # Wait for the idle old worker to exit, so that it cannot claim the next job.
    rig.until(lambda: len(pool.workers()) == 3, "the idle old worker has exited")
    second = rig.enqueue("version")
    rig.until(lambda: rig.ledger.entries("S2", second), "new code ran")
    # Wait for longer than the lease.
    let_pass(1.2)
    assert worker in pool.workers()
    assert len(pool.workers()) == 3
    (rig.folder / "gate").touch()
    stats = rig.until_counts(done=3)
    rig.until(lambda: len(pool.workers()) == 2, "the old worker is gone")
    assert [(entry.pid, entry.token) for entry in rig.ledger.entries(job=job)] == [(worker, 1)] * 2
    assert not any(stats.totals[name] for name in ("lost", "crashed", "fenced", "reaped"))
    assert pool.stop() == 0
    assert not list(rig.folder.glob("pool.pid*"))


@on_spool
@pytest.mark.usefixtures("both_launchers")
def test_reload_of_an_app_that_fails_to_import_keeps_the_old_workers(rig: Rig) -> None:
    write(rig, "1")
    pool = rig.start(n=2)
    workers = pool.workers()
    (rig.folder / "app.py").write_text("import batchq\nraise RuntimeError('a typo of mine')\n")
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines("reload_failed"), "the reload is refused")
    [line] = pool.lines("reload_failed")
    assert "a typo of mine" in line
    assert "app.py" in line
    assert pool.workers() == workers
    job = rig.enqueue("version")
    rig.until(lambda: rig.ledger.entries("S1", job), "old code ran")
    write(rig, "2")
    reload(rig, pool)
    rig.until(lambda: not set(workers) & set(pool.workers()), "the old workers have exited")
    job = rig.enqueue("version")
    rig.until(lambda: rig.ledger.entries("S2", job), "new code ran")
    assert pool.stop() == 0


@pytest.mark.slow_variants("^0")
@on_spool
@pytest.mark.parametrize("boot_timeout", ["1h", "0"])
def test_boot_timeout_extends_the_time_to_import_the_app(rig: Rig, boot_timeout: str) -> None:
    rig.app(override("batchq.master.reload", CHECK_S=0) + APP % "1")
    pool = rig.start("--boot-timeout", boot_timeout)
    os.mkfifo(rig.folder / "import.fifo")
    pool.send(signal.SIGHUP)
    if boot_timeout == "0":
        rig.until(lambda: pool.lines("reload_failed"), "the reload is refused")
        assert "boot_timeout" in pool.lines("reload_failed")[0]
        return
    rig.until(lambda: (rig.folder / "checking").exists() or pool.lines("reload_failed"), "the check imports the app")
    assert not pool.lines("reload_failed")
    with (rig.folder / "import.fifo").open("w"):
        (rig.folder / "import.fifo").unlink()
    rig.until(lambda: pool.lines("reloaded") or pool.lines("reload_failed"), "the reload has ended")
    assert not pool.lines("reload_failed")


def test_reload_that_changes_the_store_is_refused(redis_rig: Rig) -> None:
    """The old workers still hold jobs of the old store."""
    redis_rig.app("app = App(prefix=open('prefix').read())\n@app.job\ndef noop(): note('S')\n")
    (redis_rig.folder / "prefix").write_text(redis_rig.prefix)
    pool = redis_rig.start(BATCHQ_PREFIX="")
    (redis_rig.folder / "prefix").write_text(redis_rig.prefix + "x")
    pool.send(signal.SIGHUP)
    redis_rig.until(lambda: pool.lines("reload_failed"), "the reload is refused")
    assert "prefix" in pool.lines("reload_failed")[0]
    assert pool.stop() == 0


@on_spool
@pytest.mark.usefixtures("both_launchers")
def test_second_reload_during_a_reload_is_remembered(rig: Rig) -> None:
    write(rig, "1")
    pool = rig.start(n=2)
    write(rig, "2")
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines("reloading"), "the reload has begun")
    write(rig, "3")
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines("took_over"), "the new master has taken over")
    write(rig, "4")
    pool.send(signal.SIGHUP)

    def runs_last() -> bool:
        job = rig.enqueue("version")
        rig.until(lambda: rig.ledger.entries(job=job), "the job has run")
        return rig.ledger.entries(job=job)[0].kind == "S4"

    rig.until(runs_last, "the last version runs")
    assert pool.stop() == 0
    assert {entry.attempt for entry in rig.ledger.entries()} == {1}


@on_spool
@pytest.mark.usefixtures("both_launchers")
def test_reload_keeps_the_pool_size_quiet_mode_and_running_time_limits(rig: Rig) -> None:
    write(rig, "1")
    pool = rig.start("--grace", "1s", n=1)
    pool.send(signal.SIGTTIN)
    pool.wait_ready(2)
    job = rig.enqueue("slow")
    rig.until_started(job)
    pool.send(signal.SIGTSTP)
    rig.until(lambda: pool.lines("quiet"), "the pool is quiet")
    reload(rig, pool)
    waits = rig.enqueue("version")
    dead = rig.until(lambda: rig.job(job).state is State.DEAD and rig.job(job), "its time limit is kept")
    assert dead
    assert (dead.reason, dead.attempt) == ("timed_out", 1)
    assert rig.job(waits).state is State.PENDING
    pool.send(signal.SIGCONT)
    rig.until(lambda: rig.ledger.entries(job=waits), "the pool has resumed")
    rig.until(lambda: len(pool.workers()) == 2, "two workers are left")
    assert pool.stop() == 0


@pytest.mark.slow_variants("reloading|took_over")
@on_spool
@pytest.mark.parametrize("phase", ["reloading", "importing", "took_over"])
@pytest.mark.usefixtures("both_launchers")
def test_stop_during_a_reload_is_not_lost(rig: Rig, phase: str) -> None:
    """SIGTERM arrives before the exec, while the new master imports the app, or after it has taken over."""
    write(rig, "1")
    pool = rig.start(n=2)
    hold = rig.folder / f"hold-import-{pool.pid}"
    if phase == "importing":
        hold.touch()
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines(phase) or (rig.folder / phase).exists(), phase)
    pool.send(signal.SIGTERM)
    hold.unlink(missing_ok=True)
    assert pool.wait() == 0
    assert not rig.store.leases("default").ends


def claimers(board: Scoreboard) -> int:
    """Return the number of live workers that are idle or busy, according to the scoreboard."""
    slots = [board.slot(place) for place in range(32)]

    def read_slots() -> list[tuple[int, bool]]:
        return [(slot.state, start_time_of(slot.process[0]) == slot.process[1]) for slot in slots]

    seen = read_slots()
    # A read is not atomic, so repeat it until two reads agree.
    while seen != (seen := read_slots()):
        pass
    return sum(lives and state in (scoreboard.IDLE, scoreboard.BUSY) for state, lives in seen)


@on_redis
@pytest.mark.parametrize("reloads", [2, pytest.param(60, marks=pytest.mark.chaos)], ids=["short", "full"])
def test_reloads_under_load_run_each_job_once_and_keep_capacity(rig: Rig, reloads: int) -> None:
    write(rig, "1")
    n = 3
    pool = rig.start("--pid-file", str(rig.folder / "pool.pid"), n=n)
    ids: list[str] = []
    least = n
    board = Scoreboard.at(str(rig.folder / "pool.pid.board"))
    rig.until(lambda: claimers(board) == n, "all workers claim")

    def has_reloaded() -> bool:
        nonlocal least
        if rig.stats().counts["pending"] < 20:
            ids.extend(rig.enqueue_many("work", [()] * 40))
        least = min(least, claimers(board))
        assert pool.process.poll() is None, rig.logs()
        return len(pool.lines("reloaded")) > before

    # Each reload has its own deadline, so the whole test needs none.
    while (before := len(pool.lines("reloaded"))) < reloads:
        pool.send(signal.SIGHUP)
        rig.until(has_reloaded, "the pool has reloaded")
    stats = rig.until_counts(done=len(ids))
    assert not any(stats.totals[name] for name in ("lost", "crashed", "fenced", "dead", "retried")), stats
    entries = rig.ledger.entries()
    assert sorted(entry.job for entry in entries if entry.kind == "S") == sorted(ids)
    assert sorted(entry.job for entry in entries if entry.kind == "E") == sorted(ids)
    assert {entry.attempt for entry in entries} == {1}
    assert least >= n - 1
    assert len(pool.lines("took_over")) == reloads
    rig.until(lambda: len(pool.workers()) == n, "the old workers have exited")
    assert pool.stop() == 0
    assert not rig.store.leases("default").ends
    print(f"{rig.kind}: {len(ids)} jobs over {reloads} reloads, at least {least} of {n} at work")


@on_redis
@pytest.mark.usefixtures("both_launchers")
def test_reloads_do_not_leak_descriptors(rig: Rig) -> None:
    if not os.path.isdir("/proc/self/fd"):
        pytest.skip("no /proc on this system")
    write(rig, "1")
    pool = rig.start("--pid-file", str(rig.folder / "pool.pid"), n=2)

    def held() -> list[int]:
        return [len(os.listdir(f"/proc/{pid}/fd")) for pid in (pool.pid, *pool.workers())]

    reload(rig, pool)
    rig.until(lambda: len(pool.workers()) == 2, "the old workers have exited")
    before = held()
    for _ in range(2):
        reload(rig, pool)
    rig.until(lambda: len(pool.workers()) == 2, "the old workers have exited")
    rig.until(lambda: max(held()) <= max(before) + 1, "the number of descriptors is unchanged")
    assert pool.stop() == 0


@on_spool
@pytest.mark.usefixtures("both_launchers")
def test_old_workers_keep_running_if_new_ones_cannot_start(rig: Rig) -> None:
    write(rig, "1")
    pool = rig.start(n=2)
    old = pool.workers()
    broken = "\n\n@app.on_worker_start\ndef connect():\n    raise OSError('no database')\n"
    rig.app(APP % "2" + broken)
    pool.send(signal.SIGHUP)
    rig.until(lambda: len(pool.lines("worker_failed")) >= 3, "new workers fail")
    assert set(old) <= set(pool.workers())
    job = rig.enqueue("version")
    rig.until(lambda: rig.ledger.entries("S1", job), "old code runs")
    assert not pool.lines("reloaded")
    write(rig, "3")
    reload(rig, pool)
    rig.until(lambda: not set(old) & set(pool.workers()), "the old workers have exited")
    job = rig.enqueue("version")
    rig.until(lambda: rig.ledger.entries("S3", job), "the fixed code runs")
    assert pool.stop() == 0


@pytest.mark.process
def test_worker_crash_during_an_outage_is_recovered_after_a_reload(durable_redis: tuple[Rig, Server]) -> None:
    rig, server = durable_redis
    write(rig, "1")
    job = rig.enqueue("gated", max_attempts=2)
    pool = rig.start("--lease", "1h", n=2)
    worker = rig.until_started(job)
    server.kill()
    os.kill(worker, signal.SIGKILL)
    rig.until(lambda: pool.lines("worker_died"), "the master has noticed")
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines("took_over"), "the new master has taken over")
    server.start()
    (rig.folder / "gate").touch()
    stats = rig.until_counts(done=1)
    assert (stats.totals["crashed"], stats.totals["lost"]) == (1, 0)
    assert [entry.attempt for entry in rig.ledger.starts(job)] == [1, 2]
    assert pool.stop() == 0


def start_by_link(rig: Rig) -> tuple[Pool, Path]:
    """Start a pool through a symlink to the interpreter, which the test can remove."""
    python = rig.folder / "python"
    python.symlink_to(os.path.realpath(sys.executable))
    root = str(Path(batchq.__file__).parents[1])
    paths = python_path(root, *(path for path in sys.path if path.endswith("site-packages")))
    enter = f'shift; exec {python} "$@"'
    return rig.start(n=2, before=("sh", "-c", enter, "sh"), PYTHONPATH=paths), python


def test_reload_without_the_interpreter_keeps_the_old_master_running(redis_rig: Rig) -> None:
    write(redis_rig, "1")
    pool, python = start_by_link(redis_rig)
    python.unlink()
    pool.send(signal.SIGHUP)
    redis_rig.until(lambda: pool.lines("reload_failed"), "the reload is refused")
    assert "can't be started" in pool.lines("reload_failed")[0]
    job = redis_rig.enqueue("version")
    redis_rig.until(lambda: redis_rig.ledger.entries("S1", job), "old code runs")
    python.symlink_to(os.path.realpath(sys.executable))
    reload(redis_rig, pool)
    assert pool.stop() == 0


@on_spool
def test_failed_exec_after_a_successful_check_keeps_the_old_master_running(rig: Rig) -> None:
    write(rig, "1")
    pool, python = start_by_link(rig)
    job = rig.enqueue("gated")
    rig.until_started(job)
    workers = pool.workers()
    fifo = rig.folder / "import.fifo"
    os.mkfifo(fifo)
    write(rig, "2")
    pool.send(signal.SIGHUP)

    def writer() -> int | None:
        try:
            return os.open(fifo, os.O_WRONLY | os.O_NONBLOCK)
        except OSError:
            return None  # The FIFO has no reader yet.

    rig.until((rig.folder / "checking").exists, "the check imports the app")
    python.unlink()
    write_fd = rig.until(writer, "the check waits")
    fifo.unlink()
    os.close(write_fd)
    rig.until(lambda: pool.lines("reload_failed"), "the exec fails")
    assert "cannot re-execute the master" in pool.lines("reload_failed")[0]
    assert pool.workers() == workers
    old = rig.enqueue("version")
    rig.until(lambda: rig.ledger.entries("S1", old), "old code runs")
    pool.send(signal.SIGTTIN)
    pool.wait_ready(3)
    python.symlink_to(os.path.realpath(sys.executable))
    reload(rig, pool)
    rig.until(lambda: len(pool.workers()) == 4, "the idle old workers have exited")
    new = rig.enqueue("version")
    rig.until(lambda: rig.ledger.entries("S2", new), "new code runs")
    (rig.folder / "gate").touch()
    rig.until_counts(done=3)
    assert [entry.attempt for entry in rig.ledger.starts(job)] == [1]
    assert pool.stop() == 0


@on_redis
def test_one_poll_starts_the_due_jobs_of_every_queue_while_the_master_imports(rig):
    poll_on_request = """
from batchq.worker.feeder import Feeder

find_work = Feeder._find_work

def poll_on_request(self):
    if os.path.exists("poll"):
        os.remove("poll")
        self._poll_at = 0
        find_work(self)
    self._poll_at = time.monotonic() + 0.01

Feeder._find_work = poll_on_request
"""
    rig.app(APP % "1" + poll_on_request)
    queues = ["default", "a", "b", "c"]
    pool = rig.start("-q", ",".join(queues))
    (rig.folder / f"hold-import-{pool.pid}").touch()
    pool.send(signal.SIGHUP)
    rig.until((rig.folder / "importing").exists, "the new master imports the app")
    jobs = [rig.enqueue("work", queue=queue, delay_ms=1) for queue in queues]
    due_ms = rig.store.now_ms() + 2
    rig.until(lambda: rig.store.now_ms() > due_ms, "the jobs are due")
    (rig.folder / "poll").touch()
    for job in jobs:
        rig.until_started(job)
    (rig.folder / f"hold-import-{pool.pid}").unlink()


ONE_WORKER_AT_A_TIME = """
import fcntl, psutil

@app.on_worker_start
def wait_until_the_last_worker_is_reaped():
    fcntl.flock(os.open("turn", os.O_CREAT), fcntl.LOCK_EX)
    with open("turn", "r+") as turn:
        for pid in turn.read().split():
            while psutil.pid_exists(int(pid)):
                time.sleep(0.01)
        print(os.getpid(), file=turn)

@app.job
def repeat():
    repeat.enqueue()
"""


@on_redis
def test_reload_finishes_although_recycled_workers_are_never_all_up(rig: Rig) -> None:
    rig.app(ONE_WORKER_AT_A_TIME)
    rig.enqueue("repeat")
    pool = rig.start("--max-jobs", "1", n=2, ready=False)
    rig.until(lambda: rig.stats().totals["completed"], "a job has run")
    reload(rig, pool)
    assert not pool.lines("worker_failed")
