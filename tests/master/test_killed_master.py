"""Tests for how the next master recovers from the scoreboard of one that was killed."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.master.orphans import kill_leftovers, kill_orphans
from batchq.system.identity import boot_id
from batchq.system.parent import start_time_of
from batchq.system.scoreboard import Owner, Scoreboard
from tests.support.pools import on_spool
from tests.support.rig import Rig, freeze, is_running, opened
from tests.support.servers import Server, flavours
from tests.support.waiting import DEADLINE_S

APP = """
@app.job(backoff=fixed(0.2))
def run(seconds):
    note("S")
    if current_job().token == 1:
        time.sleep(seconds)
    note("E")


@app.job
def short():
    note("S")
    note("E")


@app.job
def spawns():
    note("S")
    if current_job().token == 1:
        child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(300)"])
        with open("child", "w") as file:
            file.write(str(child.pid))
        os.rename("child", "child.pid")
        time.sleep(300)
    note("E")
"""


def test_next_start_recovers_jobs_without_waiting_for_the_lease_or_counting_an_attempt(rig: Rig) -> None:
    rig.app(APP)
    pid_file = rig.folder / "pool.pid"
    options = ("--pid-file", str(pid_file), "--lease", "1h")
    warm = rig.enqueue_many("short", [()] * 40)
    pool = rig.start(*options, n=1)
    rig.until_counts(done=40)
    rig.store.pause("default")
    job = rig.enqueue("run", 3600)
    behind = rig.enqueue_many("short", [()] * 3)
    rig.store.resume("default")
    rig.until_started(job)
    board = rig.folder / "pool.pid.board"
    assert board.stat().st_mode & 0o777 == 0o600
    pool.send(signal.SIGKILL)
    pool.wait()
    rig.until_clean()
    assert rig.stats().counts["active"] >= 1

    again = rig.start(*options, n=1)
    stats = rig.until_counts(done=44)
    assert (stats.totals["lost"], stats.totals["crashed"], stats.totals["retried"]) == (1, 0, 0)
    assert [(entry.attempt, entry.token) for entry in rig.ledger.starts(job)] == [(1, 1), (1, 2)]
    for other in (*behind, *warm):
        assert {entry.attempt for entry in rig.ledger.starts(other)} == {1}
    [line] = again.lines("reaped_lost")
    assert "its master was killed" in line
    assert again.stop() == 0
    assert not board.exists()
    assert not pid_file.exists()
    assert not rig.store.leases("default").ends


@on_spool
def test_next_start_kills_leftover_subprocesses_if_the_guardian_hangs(rig: Rig) -> None:
    rig.app(APP)
    options = ("--pid-file", str(rig.folder / "pool.pid"), "--lease", "1h")
    job = rig.enqueue("spawns")
    pool = rig.start(*options)
    rig.until_started(job)
    made = rig.folder / "child.pid"
    rig.until(made.exists, "the subprocess is running")
    child = int(made.read_text())
    guardian = rig.guardian()
    freeze(guardian)
    pool.send(signal.SIGKILL)
    pool.wait()
    rig.until(lambda: rig.processes() == [child], "only the handler's program is left")
    again = rig.start(*options)
    assert not is_running(child)
    rig.until_counts(done=1)
    assert rig.ledger.ends(job)[0].token == 2
    workers = again.workers()
    os.kill(guardian, signal.SIGCONT)
    rig.until(lambda: not is_running(guardian), "the guardian is gone")
    assert again.workers() == workers
    assert again.stop() == 0


@pytest.mark.process
def test_next_start_releases_jobs_left_by_a_stop_during_an_outage(tmp_path: Path, prefix: str) -> None:
    server = Server(flavours()[0], "--appendonly", "yes", "--appendfsync", "always")
    try:
        with opened(tmp_path, server.flavour, server.url, prefix) as rig:
            rig.app(APP)
            options = ("--pid-file", str(tmp_path / "pool.pid"), "--lease", "1h")
            job = rig.enqueue("run", 3600)
            pool = rig.start(*options)
            rig.until_started(job)
            server.kill()
            assert pool.stop(signal.SIGQUIT) == 1
            assert "the next start" in pool.lines("not_given_back")[0]
            server.start()
            again = rig.start(*options)
            rig.until_counts(done=1)
            assert [(entry.attempt, entry.token) for entry in rig.ledger.starts(job)] == [(1, 1), (1, 2)]
            assert again.stop() == 0
            assert not list(tmp_path.glob("pool.pid*"))
    finally:
        server.stop()


def test_second_master_is_refused_even_if_the_pid_file_was_deleted(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    pid_file = redis_rig.folder / "pool.pid"
    first = redis_rig.start("--pid-file", str(pid_file))
    pid_file.unlink()
    second = redis_rig.start("--pid-file", str(pid_file), ready=False)
    assert second.wait() == 2
    assert str(first.pid) in second.log()
    assert not pid_file.exists()
    redis_rig.enqueue("short")
    redis_rig.until_counts(done=1)
    assert len(first.workers()) == 1
    assert first.stop() == 0


def test_scoreboard_file_of_another_format_is_cleared(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    for garbage in (b"batchq00" + b"x" * 10_000, b"", os.urandom(600_000)):
        (redis_rig.folder / "pool.pid.board").write_bytes(garbage)
        pool = redis_rig.start("--pid-file", str(redis_rig.folder / "pool.pid"))
        assert pool.stop() == 0


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    """A process in its own process group."""
    process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(3600)"], process_group=0)
    yield process
    process.kill()
    process.wait()


@pytest.mark.process
def test_leftover_is_killed_only_if_its_pid_start_time_and_boot_match(sleeper: subprocess.Popen[bytes]) -> None:
    me = Owner(os.getpid(), start_time_of(os.getpid()), os.getsid(0), boot_id())
    birth = start_time_of(sleeper.pid)
    for written, boot in ((birth - 1, me.boot), (birth + 1, me.boot), (birth, "another")):
        board = Scoreboard()
        board.take_ownership(me._replace(boot=boot))
        board.slot(3).be(sleeper.pid, written)
        board.slot(3).enter("host.boot.1.x")
        assert [left.worker for left in kill_leftovers(board, me, "x")] == ["host.boot.1.x"]
        assert sleeper.poll() is None
    board = Scoreboard()
    board.take_ownership(me)
    board.slot(3).be(sleeper.pid, birth)
    # Act as the guardian of another master, then of an earlier master with the same pid.
    kill_orphans(board, me.pid + 1, me.birth)
    kill_orphans(board, me.pid, me.birth - 1)
    assert sleeper.poll() is None
    kill_leftovers(board, me, "x")
    assert sleeper.wait(DEADLINE_S) == -signal.SIGKILL


def test_scoreboard_file_keeps_its_contents_until_it_has_a_new_owner(tmp_path: os.PathLike[str]) -> None:
    path = os.path.join(tmp_path, "b")
    board = Scoreboard.at(path)
    assert board.owner is None
    me = Owner(17, 4711, 3, "abcdefgh")
    board.take_ownership(me)
    board.quiet = True
    board.slot(511).enter("w")
    again = Scoreboard.at(path)
    assert (again.owner, again.quiet, again.slot(511).worker) == (me, True, "w")
    assert again.slot(0).pool_is_quiet
    again.take_ownership(me)
    assert (board.quiet, board.slot(511).worker) == (False, "")
