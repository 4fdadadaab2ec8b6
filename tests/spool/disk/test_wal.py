"""Flushes and checkpoints of the write-ahead log."""

import errno
import logging
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.core.formats.states import ResultCode
from batchq.errors import ConfigError, StoreError
from batchq.job import Completed, IdempotencyKey
from batchq.spool import SpoolStore
from batchq.spool.disk import database, fs, wal, writelock
from tests.support.spools import Q, a_job, check_counters, claim_all
from tests.support.waiting import DEADLINE_S, until


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "s"


@pytest.fixture
def store(path: Path) -> Iterator[SpoolStore]:
    opened = SpoolStore(path)
    yield opened
    opened.close()


class FlushCounter:
    """Count the flushes of the write-ahead log."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.n = 0
        self._flush = fs.flush
        monkeypatch.setattr(fs, "flush", self)

    def __call__(self, fd: int) -> None:
        self.n += 1
        self._flush(fd)


@pytest.mark.parametrize(
    ("durability", "on_enqueue", "on_acknowledge"), [("power", 1, 0), ("strict", 1, 1), ("process", 0, 0)]
)
def test_durability_mode_decides_which_operations_are_flushed(
    path: Path, monkeypatch: pytest.MonkeyPatch, durability: database.Durability, on_enqueue: int, on_acknowledge: int
) -> None:
    store = SpoolStore(path, durability=durability)
    flushes = FlushCounter(monkeypatch)
    store.enqueue(Q, [a_job("a"), a_job("b")])
    assert flushes.n == on_enqueue
    [a, _] = claim_all(store, "w1")
    flushes.n = 0
    store.acknowledge(Q, "w1", [Completed(a)])
    assert flushes.n == on_acknowledge
    store.close()


def test_unknown_durability_is_refused(path: Path) -> None:
    with pytest.raises(ConfigError, match="durability: expected power, strict or process, found 'paranoid'"):
        SpoolStore(path, durability="paranoid")  # type: ignore[arg-type]
    assert not path.exists()


def test_commits_during_a_flush_share_the_next_flush(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = SpoolStore(path)
    flushing, proceed = threading.Event(), threading.Event()
    n = 0

    def flush(fd: int) -> None:
        nonlocal n
        n += 1
        flushing.set()
        assert proceed.wait(DEADLINE_S)

    monkeypatch.setattr(fs, "flush", flush)
    threads = [threading.Thread(target=store.enqueue, args=(Q, [a_job(f"a{i}")])) for i in range(6)]
    earlier = store._database._states.get().wal._commits
    threads[0].start()
    assert flushing.wait(DEADLINE_S)
    for thread in threads[1:]:
        thread.start()
    # A reader can see a commit before the store has counted it.
    until(lambda: store._database._states.get().wal._commits == earlier + 6, "all threads have committed")
    reader = SpoolStore(path)
    assert reader.stats(Q).counts["pending"] == 6
    proceed.set()
    for thread in threads:
        thread.join(DEADLINE_S)
    assert n == 2
    reader.close()
    store.close()


def test_failed_flush_raises_and_the_call_can_be_repeated_safely(
    store: SpoolStore, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second fsync would succeed without writing the data, so the flush itself is not retried."""

    def flush(fd: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(fs, "flush", flush)
        with pytest.raises(StoreError, match="could not be flushed"):
            store.enqueue(Q, [a_job("a")], IdempotencyKey("lane", 1))
    assert store.enqueue(Q, [a_job("a")], IdempotencyKey("lane", 1)).codes == [ResultCode.AGAIN]
    check_counters(path)


@pytest.mark.gate
def test_wal_size_stays_bounded_under_load(store: SpoolStore, path: Path) -> None:
    row = b'{"job":"x","args":["' + b"y" * 50_000 + b'"]}'
    for _ in range(400):
        store.enqueue(Q, [a_job()._replace(row=row)])
    assert (path / "queue.db-wal").stat().st_size < 16 << 20
    assert (path / "queue.db").stat().st_size > 8 << 20


def test_checkpoint_runs_only_when_the_wal_refills_and_flushes_outside_the_write_lock(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The WAL file never shrinks, so its size alone must not trigger a checkpoint."""
    monkeypatch.setattr(wal, "CHECKPOINT_BYTES", 2 << 20)
    store = SpoolStore(path, durability="process")
    checkpoints: list[str] = []
    store._database._opened().set_trace_callback(
        lambda text: checkpoints.append(text) if "checkpoint" in text else None
    )
    write_lock = writelock.WriteLock(str(path / "gate"))
    write_lock.open()
    free = []

    def flush(fd: int) -> None:
        # Record whether another process could take the write lock now.
        free.append(fs.try_lock(write_lock._fd))
        write_lock.unlock()

    monkeypatch.setattr(fs, "flush", flush)
    for _ in range(480):
        store.enqueue(Q, [a_job()])
    # Each commit writes about 20 KiB, so about 100 commits fill the WAL.
    assert 2 <= len(checkpoints) <= 8
    assert free == [True] * len(checkpoints)
    write_lock.close()
    store.close()
    check_counters(path)


def test_checkpoint_is_left_to_another_process_until_that_process_stalls(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal, "CHECKPOINT_BYTES", 256 << 10)
    store = SpoolStore(path, durability="process")
    # The schema's pages would count towards the log's length.
    wal.truncate(store._database._opened())
    checkpoints: list[str] = []
    store._database._opened().set_trace_callback(
        lambda text: checkpoints.append(text) if "checkpoint" in text else None
    )
    other = fs.Log(str(path / "queue.db-wal"))
    store.enqueue(Q, [a_job()])
    assert other.claim()
    # Between 16 and 20 KiB each.
    for _ in range(22):
        store.enqueue(Q, [a_job()])
    assert other.is_longer(256 << 10)
    assert not checkpoints
    for _ in range(40):
        store.enqueue(Q, [a_job()])
    assert checkpoints
    other.close()
    store.close()
    check_counters(path)


def test_current_wal_is_synced_after_reconnecting(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store, other = SpoolStore(path), SpoolStore(path)
    store.enqueue(Q, [a_job()])
    store.close()
    # Like a thread that commits before the close and syncs after it, while another connection keeps the log.
    log = store._database._states.get().wal
    log.sync(log.committed())
    other.close()
    synced: list[int] = []
    monkeypatch.setattr(fs, "flush", lambda fd: synced.append(os.fstat(fd).st_nlink))
    store.enqueue(Q, [a_job()])
    assert set(synced) == {1}
    store.close()


def test_failed_flush_before_a_checkpoint_is_logged_and_skips_the_checkpoint(
    path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.ERROR, "batchq")
    monkeypatch.setattr(wal, "CHECKPOINT_BYTES", 1 << 16)
    store = SpoolStore(path, durability="process")
    checkpoints: list[str] = []
    store._database._opened().set_trace_callback(
        lambda text: checkpoints.append(text) if "checkpoint" in text else None
    )

    def flush(fd: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(fs, "flush", flush)
        codes = [store.enqueue(Q, [a_job()]).codes for _ in range(wal.CHECK_COMMITS)]
    assert codes == [[ResultCode.OK]] * wal.CHECK_COMMITS
    assert "flush_failed" in caplog.text
    assert not checkpoints
    assert store.stats(Q).counts["pending"] == wal.CHECK_COMMITS
    store.close()
    check_counters(path)
