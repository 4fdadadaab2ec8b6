"""The spool's write lock: timeouts, fairness, and reports of the process that holds it."""

import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from batchq.core.formats.states import ResultCode
from batchq.errors import StoreFull, StoreUnavailable
from batchq.spool import SpoolStore
from batchq.spool.disk import wal, writelock
from batchq.spool.tools.check import Level, check
from tests.support.spools import Q, a_job, check_counters, fork, wait
from tests.support.waiting import DEADLINE_S, until

#: Stops itself while it holds the write lock, as if a debugger had paused it.
STOPS_WITH_LOCK = """
import os, signal, sys
from batchq.spool import SpoolStore
from batchq.spool.disk import fs
from batchq.job import NewJob
store = SpoolStore(sys.argv[1])
fs.passed = lambda point: os.kill(os.getpid(), signal.SIGSTOP) if point == "T3" else None
store.enqueue("mail", [NewJob("stopped", b'{"job":"x"}')])
fs.passed = lambda point: None
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    SpoolStore(tmp_path / "s").close()
    return tmp_path / "s"


@pytest.fixture
def stopped(path: Path) -> Iterator[int]:
    """Yield the pid of a stopped process that holds the write lock, and resume it after the test."""
    process = subprocess.Popen([sys.executable, "-c", STOPS_WITH_LOCK, str(path)])
    try:
        pid, status = os.waitpid(process.pid, os.WUNTRACED)
        assert pid == process.pid
        assert os.WIFSTOPPED(status), status
        yield process.pid
    finally:
        process.send_signal(signal.SIGCONT)
        assert process.wait(DEADLINE_S) == 0


linux = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc/locks to identify the lock holder")


@pytest.mark.process
@linux
def test_waiting_writer_logs_the_stopped_lock_holder(
    path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(writelock, "HELD_S", 0.2)
    monkeypatch.setattr(writelock, "_CHECK_S", 0.05)
    caplog.set_level(logging.WARNING, "batchq")
    store = SpoolStore(path)
    process = subprocess.Popen([sys.executable, "-c", STOPS_WITH_LOCK, str(path)])
    assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
    codes: list[ResultCode] = []
    writer = threading.Thread(target=lambda: codes.extend(store.enqueue(Q, [a_job("waits")]).codes))
    writer.start()
    try:
        until(lambda: "gate_held" in caplog.text, "the holder is logged")
        assert f"pid {process.pid} ({sys.executable}" in caplog.text
        assert ", stopped)" in caplog.text
        assert "holds the spool's write lock" in caplog.text
        # The holder is logged once, not at every check.
        assert caplog.text.count("gate_held") == 1
    finally:
        process.send_signal(signal.SIGCONT)
        assert process.wait(DEADLINE_S) == 0
        writer.join(DEADLINE_S)
    assert codes == [ResultCode.OK]
    assert "gate_free" in caplog.text
    store.close()
    check_counters(path)


@pytest.mark.process
@linux
def test_opening_times_out_and_names_the_stopped_lock_holder(
    path: Path, stopped: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writelock, "OPEN_S", 0.2)
    with pytest.raises(StoreUnavailable, match=rf"(?s)held for more than 0\.2 s by pid {stopped} \(.*, stopped\)"):
        SpoolStore(path)
    # The check reports the holder too, instead of hanging.
    [fault] = [one for one in check(str(path)) if one.level is Level.FAULT]
    assert f"by pid {stopped} (" in fault.text


@pytest.mark.process
def test_timed_out_attempts_do_not_keep_the_lock_after_the_holder_resumes(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writelock, "OPEN_S", 0.1)
    process = subprocess.Popen([sys.executable, "-c", STOPS_WITH_LOCK, str(path)])
    assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
    for _ in range(3):
        with pytest.raises(StoreUnavailable, match="held for more than"):
            SpoolStore(path)
    process.send_signal(signal.SIGCONT)
    assert process.wait(DEADLINE_S) == 0
    monkeypatch.undo()
    store = SpoolStore(path)
    assert store.enqueue(Q, [a_job("after")]).codes == [ResultCode.OK]
    assert store.stats(Q).counts["pending"] == 2
    store.close()
    check_counters(path)


@pytest.mark.process
def test_lock_watcher_thread_stops_before_a_fork(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writelock, "_CHECK_S", 30.0)
    store = SpoolStore(path)
    other = writelock.WriteLock(str(path / "gate"))
    other.open()
    other.lock()
    writer = threading.Thread(target=lambda: store.enqueue(Q, [a_job()]))
    writer.start()
    until(lambda: writelock._watcher.get().thread is not None, "the writer waits")
    other.unlock()
    writer.join(DEADLINE_S)

    def child() -> None:
        assert writelock._watcher.get().thread is None
        assert threading.active_count() == 1
        assert store.enqueue(Q, [a_job()]).codes == [ResultCode.OK]

    assert wait(fork(child)) == 0
    assert writelock._watcher.get().thread is None
    other.close()
    store.close()


@pytest.mark.process
def test_no_writer_starves_under_continuous_writes(path: Path) -> None:
    """Each of eight processes keeps writing until all of them have completed 50 writes."""
    SpoolStore(path).close()

    def work() -> None:
        own = SpoolStore(path, durability="process")
        for _ in range(50):
            own.enqueue(Q, [a_job()])
        (path.parent / f"{os.getpid()}.done").touch()
        while len(list(path.parent.glob("*.done"))) < 8:
            own.enqueue("other", [a_job()])

    children = [fork(work) for _ in range(8)]
    assert [wait(child) for child in children] == [0] * 8
    with closing(SpoolStore(path)) as store:
        assert store.stats(Q).counts["pending"] == 400


@pytest.mark.process
def test_long_reader_is_logged_and_enqueue_is_refused_at_the_wal_limit(
    path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(wal, "WARN_BYTES", 8 << 20)
    monkeypatch.setattr(wal, "MAX_BYTES", 24 << 20)
    caplog.set_level(logging.WARNING, "batchq")
    store = SpoolStore(path)
    store.enqueue(Q, [a_job("first")])
    code = "import sqlite3,sys; db=sqlite3.connect(sys.argv[1]); db.execute('BEGIN');"
    code += "print(db.execute('SELECT count(*) FROM job').fetchall(), flush=True); sys.stdin.read()"
    reader = subprocess.Popen(
        [sys.executable, "-c", code, str(path / "queue.db")], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert reader.stdout is not None
    assert reader.stdout.readline() == b"[(1,)]\n"
    row = b'{"job":"x","args":["' + b"y" * 60_000 + b'"]}'

    def keep_enqueueing() -> None:
        for _ in range(1000):
            store._database._room_until = 0.0
            store.enqueue(Q, [a_job()._replace(row=row)])

    with pytest.raises(StoreFull, match="a long read transaction"):
        keep_enqueueing()
    assert "log_grows" in caplog.text
    if sys.platform == "linux":
        assert f"pid {reader.pid} " in caplog.text
    store.register(Q, "w1", 15_000)
    assert len(store.claim(Q, "w1", 5, 0).claims) == 5
    reader.communicate()
    store._database._room_until = 0.0
    for _ in range(40):
        store.pause(Q)
        store.resume(Q)
    assert store.enqueue(Q, [a_job()]).codes == [ResultCode.OK]
    assert (path / "queue.db-wal").stat().st_size <= 17 << 20
    store.close()
    check_counters(path)


def test_fork_while_the_watcher_is_being_started_does_not_fail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error would skip the rest of the fork hook, so that the child inherits the open database."""
    watcher, start, started = writelock._Watcher(), threading.Thread.start, []

    def stop_and_start(thread: threading.Thread) -> None:
        watcher.stop()
        start(thread)
        started.append(thread)

    monkeypatch.setattr(threading.Thread, "start", stop_and_start)
    with (tmp_path / "gate").open("w") as gate:
        watcher.lock(gate.fileno(), gate.name)
    started[0].join(DEADLINE_S)
    assert watcher.thread is None
