"""Transactions under a full disk, foreign locks, exceptions and crashes."""

import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.core.formats.states import ResultCode
from batchq.errors import QueueFull, StoreError, StoreFull, StoreUnavailable
from batchq.job import Completed, IdempotencyKey
from batchq.spool import SpoolStore
from batchq.spool.disk import fs, opening
from tests.support.spools import Q, a_job, check_counters, claim_all, run


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "s"


@pytest.fixture
def store(path: Path) -> Iterator[SpoolStore]:
    opened = SpoolStore(path)
    yield opened
    opened.close()


def test_full_disk_refuses_enqueue_but_allows_claims(
    store: SpoolStore, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.enqueue(Q, [a_job("a")])
    store.close()
    store = SpoolStore(path)
    monkeypatch.setattr(fs, "free_bytes", lambda path: 1 << 20)
    with pytest.raises(StoreFull, match="expected at least 16 MiB free, found 1; free some space"):
        store.enqueue(Q, [a_job("b")])
    with pytest.raises(QueueFull):
        store.enqueue(Q, [a_job("b")])
    [claim] = claim_all(store, "w1")
    assert store.acknowledge(Q, "w1", [Completed(claim)]) == [ResultCode.OK]
    store.close()
    check_counters(path)


def test_full_database_rolls_back_the_enqueue_and_existing_jobs_complete(store: SpoolStore, path: Path) -> None:
    store.enqueue(Q, [a_job("a")])
    db = store._database._opened()
    [[pages]] = db.execute("PRAGMA page_count")
    db.execute(f"PRAGMA max_page_count={pages + 2}")
    large = a_job()._replace(row=b'{"job":"x","args":["' + b"y" * 90_000 + b'"]}')
    with pytest.raises(StoreFull, match="the disk is full"):
        store.enqueue(Q, [large])
    check_counters(path)
    for claim in claim_all(store, "w1"):
        assert store.acknowledge(Q, "w1", [Completed(claim)]) == [ResultCode.OK]
    check_counters(path)


def test_full_database_fails_without_waiting_for_readers(store: SpoolStore, path: Path) -> None:
    store.enqueue(Q, [a_job("a")])
    reader = sqlite3.connect(path / "queue.db", isolation_level=None)
    reader.execute("BEGIN")
    reader.execute("SELECT count(*) FROM job").fetchall()
    store.enqueue(Q, [a_job("b")])
    db = store._database._opened()
    [[pages]] = db.execute("PRAGMA page_count")
    db.execute(f"PRAGMA max_page_count={pages + 2}")
    db.execute("PRAGMA busy_timeout=3600000")
    with pytest.raises(StoreFull, match="the disk is full"):
        store.enqueue(Q, [a_job()._replace(row=b'{"job":"x","args":["' + b"y" * 90_000 + b'"]}')])
    assert db.execute("PRAGMA busy_timeout").fetchall() == [(30_000,)]
    reader.close()
    assert len(claim_all(store, "w1")) == 2
    store.close()
    check_counters(path)


def test_lock_held_by_another_program_times_out_with_an_error(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(opening, "BUSY_S", 0.05)
    store = SpoolStore(path)
    shell = sqlite3.connect(path / "queue.db", isolation_level=None)
    shell.execute("BEGIN IMMEDIATE")
    with pytest.raises(StoreUnavailable, match="by another program"):
        store.enqueue(Q, [a_job("a")])
    shell.execute("ROLLBACK")
    shell.close()
    assert store.enqueue(Q, [a_job("a")]).codes == [ResultCode.OK]
    store.close()


def test_call_from_inside_a_transaction_is_refused(
    store: SpoolStore, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A signal handler that enqueues must not end the transaction that it interrupted."""
    tried = []

    def passed(point: str) -> None:
        if point == "T3" and not tried:
            tried.append(point)
            with pytest.raises(StoreError, match="inside its own transaction"):
                store.enqueue(Q, [a_job("inner")])

    monkeypatch.setattr(fs, "passed", passed)
    assert store.enqueue(Q, [a_job("outer")]).codes == [ResultCode.OK]
    assert tried
    assert store.get(Q, "inner") is None
    check_counters(path)


def test_exception_inside_a_transaction_rolls_back_and_releases_the_write_lock(
    store: SpoolStore, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:

    def passed(point: str) -> None:
        if point == "T3":
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(fs, "passed", passed)
        with pytest.raises(KeyboardInterrupt):
            store.enqueue(Q, [a_job("a")])
    other = SpoolStore(path)
    assert other.enqueue(Q, [a_job("b")]).codes == [ResultCode.OK]
    assert other.get(Q, "a") is None
    other.close()
    check_counters(path)


@pytest.mark.process
@pytest.mark.parametrize("point", ["T3", "T4"])
def test_killed_writer_leaves_a_whole_transaction_or_none(path: Path, point: str) -> None:
    code = """
    import sys, os
    from batchq.spool import SpoolStore
    from batchq.spool.disk import fs
    from batchq.job import NewJob, IdempotencyKey
    store = SpoolStore(sys.argv[1])
    store.enqueue("mail", [NewJob("a", b'{"job":"x"}')])
    fs.passed = lambda here: os.kill(os.getpid(), 9) if here == sys.argv[2] else None
    store.enqueue("mail", [NewJob(f"b{i}", b'{"job":"x"}') for i in range(300)], IdempotencyKey("lane", 1))
    """
    assert run(code, str(path), point).returncode == -9
    check_counters(path)
    store = SpoolStore(path)
    assert store.stats(Q).counts["pending"] == (1 if point == "T3" else 301)
    codes = store.enqueue(Q, [a_job(f"b{i}") for i in range(300)], IdempotencyKey("lane", 1)).codes
    assert set(codes) == {ResultCode.OK if point == "T3" else ResultCode.AGAIN}
    assert store.stats(Q).counts["pending"] == 301
    store.close()
