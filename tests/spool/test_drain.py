"""Inbox files are ingested exactly once, despite crashes, concurrency and full disks."""

import errno
import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.core.storage.store import Ingested, RetentionPeriods
from batchq.core.util.clock import ManualClock
from batchq.errors import StoreFull
from batchq.job import Completed
from batchq.spool import SpoolStore, drop, inbox
from batchq.spool.disk import fs
from batchq.spool.drain import DatabaseDrain
from tests.spool.helpers import HOUR_MS, job_ids, leftovers, put_file, rejection_reasons
from tests.support.spools import Q, a_job, check_counters, end_at, fork, ingest, wait


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "s"


@pytest.fixture
def store(path: Path, clock: ManualClock) -> Iterator[SpoolStore]:
    opened = SpoolStore(path, clock=clock)
    yield opened
    opened.close()
    check_counters(path)


INGEST = """
import sys
from batchq.spool import SpoolStore
from tests.support.spools import ingest
store = SpoolStore(sys.argv[1])
while ingest(store).files:
    pass
"""


def _run_all(path: Path) -> list[str]:
    """Complete every job without keeping it, and return the first argument of each."""
    store = SpoolStore(path)
    ran = []
    for queue in store.queues():
        worker = f"w-{os.urandom(4).hex()}"
        store.register(queue, worker, 15_000)
        while claims := store.claim(queue, worker, 480, 0).claims:
            ran += [json.loads(claim.row)["args"][0] for claim in claims]
            store.acknowledge(queue, worker, [Completed(claim) for claim in claims])
    store.close()
    return ran


@pytest.mark.slow_variants("I1|T3|I5")
@pytest.mark.process
@pytest.mark.parametrize("point", ["I1", "I2", "T3", "T4", "I4", "I5"])
def test_each_job_is_ingested_once_despite_crashes(path: Path, point: str) -> None:
    """The jobs have no ids, so only the file's idempotency key can detect a repeat."""
    SpoolStore(path).close()
    for n in range(3):
        lines = [{"job": "send", "queue": f"q{m % 2}", "args": [f"{n}.{m}"]} for m in range(20)]
        put_file(path, f"{n}.json", "\n".join(json.dumps(line) for line in lines))
    ran = []
    for _ in range(2):
        end_at(point, INGEST, str(path))
        ran += _run_all(path)
    store = SpoolStore(path)
    while ingest(store).files:
        pass
    store.close()
    ran += _run_all(path)
    assert sorted(ran) == sorted(f"{n}.{m}" for n in (0, 1, 2) for m in range(20))
    assert leftovers(path) == []
    check_counters(path)


@pytest.mark.slow_variants("P[135]")
@pytest.mark.process
@pytest.mark.parametrize("point", ["P1", "P2", "P3", "P4", "P5", "P6"])
def test_crashed_producer_leaves_a_whole_file_or_none(path: Path, point: str) -> None:
    SpoolStore(path).close()
    code = """
    import sys
    from batchq.job import NewJob
    from batchq.spool import drop
    drop(sys.argv[1], [("mail", NewJob(f"a{n}", b'{"job":"send"}')) for n in range(500)])
    """
    end_at(point, code, str(path))
    clock = ManualClock(_now_ms() + 35 * HOUR_MS)
    store = SpoolStore(path, clock=clock)
    ingest(store)
    assert len(job_ids(store)) == (500 if point in ("P5", "P6") else 0)
    assert len(leftovers(path)) == (0 if point in ("P5", "P6") else 1)
    clock.advance(2 * HOUR_MS)
    ingest(store)
    assert leftovers(path) == []
    store.close()
    check_counters(path)


def _now_ms() -> int:
    from batchq.core.util.clock import SYSTEM

    return SYSTEM.now_us() // 1000


def test_failed_drop_leaves_nothing_behind(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    SpoolStore(path).close()

    def full(fd: int, data: bytes) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(fs.os, "write", full)
        with pytest.raises(StoreFull, match="No space left on device"):
            drop(path, [(Q, a_job())])
    assert leftovers(path) == []


def test_ingest_syncs_the_rename_before_the_commit_and_the_commit_before_the_unlink(
    store: SpoolStore, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a power failure could duplicate or lose the file's jobs."""
    store.close()
    store = SpoolStore(path, durability="process")
    put_file(path, "a.json", '{"job":"send","queue":"mail"}')
    seen: list[str] = []
    flush_dir, flush, remove = fs.flush_dir, fs.flush, fs.remove
    monkeypatch.setattr(fs, "flush_dir", lambda p: (seen.append(f"dir {os.path.basename(p)}"), flush_dir(p))[1])
    monkeypatch.setattr(fs, "flush", lambda fd: (seen.append("log"), flush(fd))[1])
    monkeypatch.setattr(fs, "remove", lambda p: (seen.append("unlink"), remove(p))[1] if "/work/" in p else remove(p))
    monkeypatch.setattr(fs, "passed", lambda point: seen.append(point) if point == "T4" else None)
    assert ingest(store).jobs == 1
    assert seen[-5:] == ["dir work", "dir new", "T4", "log", "unlink"]
    store.close()


def test_idempotency_keys_of_ingested_files_do_not_accumulate(store: SpoolStore, path: Path) -> None:
    for n in range(20):
        put_file(path, "a.json", json.dumps({"job": "send", "queue": f"q{n % 2}"}))
        ingest(store)
    assert store._database.query("SELECT count(*) FROM mark") == [(1,)]


def test_file_in_progress_for_longer_than_mark_ttl_is_rejected(path: Path, clock: ManualClock) -> None:
    """Its idempotency key may have expired, so it is unknown whether its jobs were stored."""
    store = SpoolStore(path, clock=clock, retention=RetentionPeriods(idempotency_ttl_ms=HOUR_MS))
    put_file(path, "a.json", '{"job":"send","queue":"mail"}')
    inbox.Inbox(path, clock).take(10, bool)
    clock.advance(HOUR_MS)
    assert ingest(store) == Ingested(0, 0, 1)
    assert "longer than idempotency_ttl" in rejection_reasons(path)["a.json"]
    store.close()


def test_only_one_process_ingests_at_a_time(store: SpoolStore, path: Path) -> None:
    lock = fs.open_lock(str(path / "sweep"))
    assert fs.try_lock(lock)
    put_file(path, "a.json", '{"job":"send","queue":"mail"}')
    assert ingest(store) == Ingested(0, 0, 0)
    fs.close(lock)
    assert ingest(store) == Ingested(1, 1, 0)


@pytest.mark.process
def test_concurrent_producers_and_drains_ingest_each_job_once(path: Path) -> None:
    SpoolStore(path).close()

    def produce(name: str) -> None:
        for n in range(40):
            drop(path, [(Q, a_job(f"{name}-{n}-{m}")) for m in range(5)])

    def ingest_all() -> None:
        store = SpoolStore(path)
        while store.stats(Q).totals["enqueued"] < 3 * 40 * 5:
            ingest(store)

    children = [fork(lambda n=n: produce(f"p{n}")) for n in range(3)] + [fork(ingest_all) for _ in range(3)]
    assert [wait(child) for child in children] == [0] * 6
    store = SpoolStore(path)
    assert store.stats(Q).totals["enqueued"] == len(set(job_ids(store))) == 600
    store.close()
    assert leftovers(path) == []
    check_counters(path)


@pytest.mark.gate
def test_one_ingest_takes_a_bounded_number_of_jobs(store: SpoolStore, path: Path) -> None:
    """The master must get back to renewing leases."""
    for _ in range(8):
        drop(path, [(Q, a_job()) for _ in range(1000)])
    taken = [ingest(store) for _ in range(3)]
    assert [found.jobs for found in taken] == [5000, 3000, 0]


@pytest.mark.gate
@pytest.mark.parametrize(("limit", "files"), [({"files": 2}, 2), ({"size": 1}, 1), ({"seconds": 0}, 1)])
def test_every_limit_of_a_run_leaves_the_rest_for_later(store, path, clock, limit, files):
    for _ in range(3):
        drop(path, [(Q, a_job()) for _ in range(1000)])
    drain = DatabaseDrain(store, path, RetentionPeriods(), clock=clock)
    assert drain.run(**limit).files == files
    assert drain.run().files == 3 - files


@pytest.mark.gate
def test_key_is_kept_until_the_deletion_of_its_file_is_synced(store, path):
    """A power failure can bring back every file that one run deleted."""
    for _ in range(3):
        drop(path, [(Q, a_job()) for _ in range(1000)])
    assert ingest(store).files == 3
    assert store._database.query("SELECT count(*) FROM mark") == [(3,)]


def test_file_that_the_store_refuses_does_not_stop_the_others(store, path, monkeypatch):
    put_file(path, "a.json", json.dumps({"job": "send", "queue": Q, "id": "a"}))
    put_file(path, "b.json", json.dumps({"job": "send", "queue": Q, "since": 0, "delay_ms": 2**41 - 2}))
    put_file(path, "c.json", json.dumps({"job": "send", "queue": Q, "id": "c"}))
    # Lower only the store's limit, so that the second file is valid until its job is stored.
    monkeypatch.setattr("batchq.spool.engine.insert.MAX_FIRE_MS", 2**41 - 3)
    assert ingest(store) == Ingested(2, 2, 1)
    assert job_ids(store) == ["a", "c"]
    assert "the latest possible" in rejection_reasons(path)["b.json"]


def test_full_disk_leaves_files_in_the_inbox(store: SpoolStore, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    put_file(path, "a.json", '{"job":"send","queue":"mail"}')
    with monkeypatch.context() as patch:
        patch.setattr(fs, "free_bytes", lambda path: 0)
        with pytest.raises(StoreFull):
            ingest(store)
    assert inbox.census(path) == inbox.Census(1, 1, 0)
    assert ingest(store) == Ingested(1, 1, 0)
