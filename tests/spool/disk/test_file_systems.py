"""The spool under system faults: a full or read-only disk, no inodes or descriptors, and clock jumps."""

import sqlite3
from pathlib import Path

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Ingested, OutagePolicy
from batchq.core.util.clock import ManualClock
from batchq.core.util.files import write_durably
from batchq.errors import StoreFull, StoreUnavailable
from batchq.job import Completed, Outcome, Retried, pack_error
from batchq.master.blob_folder import BlobFolderCheck
from batchq.spool import SpoolStore, drop
from batchq.spool.disk import fs, reserve
from batchq.spool.disk.layout import Layout
from tests.support.mounts import fill, remount, small, use_up_inodes
from tests.support.spools import LEASE_MS, Q, a_job, check_counters, claim_all, ingest, run
from tests.support.waiting import until


def finish_all(store: SpoolStore, worker: str) -> int:
    """Complete every job and return their number. Every tenth first attempt fails."""
    store.register(Q, worker, LEASE_MS)
    done = 0
    error = pack_error("ValueError", "x" * 500, attempt=1, at_ms=1)
    while any(store.stats(Q).counts[state] for state in ("pending", "delayed")):
        store.promote(Q)
        outcomes: list[Outcome] = []
        for n, claim in enumerate(store.claim(Q, worker, 16, 0).claims):
            fails = claim.token == 1 and not n % 10
            outcomes.append(Retried(claim, 0, 9, error) if fails else Completed(claim))
        assert set(store.exchange(Q, worker, outcomes, 0, 0).codes) <= {ResultCode.OK}
        done += sum(isinstance(one, Completed) for one in outcomes)
    return done


@pytest.mark.gate
def test_space_of_finished_jobs_counts_as_room(tmp_path, monkeypatch):
    clock = ManualClock()
    store = SpoolStore(tmp_path / "s", clock=clock)
    jobs = [a_job() for _ in range(2000)]
    store.enqueue(Q, jobs)
    monkeypatch.setattr(fs, "free_bytes", lambda path: reserve.RESERVE_BYTES - 50_000)
    clock.advance(2000)
    with pytest.raises(StoreFull):
        store.enqueue(Q, [a_job()])
    assert str(tmp_path) in store.warnings(only_urgent=True)[0]
    store.cancel(Q, [job.id for job in jobs])
    assert (store.enqueue(Q, [a_job()]).codes, store.warnings()) == ([ResultCode.OK], [])
    store.close()


@pytest.mark.process
def test_errors_name_the_full_place(tmp_path):
    with small(tmp_path / "disk", size_mib=2) as disk:
        SpoolStore(disk / "s").close()
        fill(disk)
        with pytest.raises(StoreUnavailable, match=r"queue\.db: .* the disk is full"):
            SpoolStore(disk / "s")
        with pytest.raises(OSError, match=r"No space.*/disk/file"):
            write_durably(str(disk / "file"), [b"x"])
        assert until(BlobFolderCheck(str(disk)).problem, "the check ends") == f"the disk of {disk} is full"


@pytest.mark.process
def test_full_disk_refuses_new_jobs_and_the_reserve_lets_existing_jobs_finish(tmp_path: Path) -> None:
    with small(tmp_path / "disk") as disk:
        store = SpoolStore(disk / "s")
        store.enqueue(Q, [a_job() for _ in range(3000)])
        ingest(store)
        assert reserve.missing(Layout(str(disk / "s"))) == 0
        fill(disk)
        assert fs.free_bytes(str(disk)) == 0
        with pytest.raises(StoreFull):
            SpoolStore(disk / "s").enqueue(Q, [a_job()])
        with pytest.raises(StoreFull):
            drop(disk / "s", [(Q, a_job())])
        assert finish_all(store, "w1") == 3000
        assert store.stats(Q).totals["completed"] == 3000
        store.close()
        check_counters(disk / "s")


@pytest.mark.process
def test_store_opens_on_a_full_disk_and_restores_the_reserve_later(tmp_path: Path) -> None:
    with small(tmp_path / "disk") as disk:
        store = SpoolStore(disk / "s")
        store.enqueue(Q, [a_job() for _ in range(200)])
        ingest(store)
        store.close()
        full = fill(disk)
        clock = ManualClock()
        store = SpoolStore(disk / "s", clock=clock)
        assert finish_all(store, "w1") == 200
        layout = Layout(str(disk / "s"))
        assert reserve.missing(layout) > 0
        full.unlink()
        clock.advance(3_600_000)
        assert ingest(store) == Ingested(0, 0, 0)
        assert reserve.missing(layout) == 0
        assert store.enqueue(Q, [a_job()]).codes == [ResultCode.OK]
        store.close()
        check_counters(disk / "s")


def test_acknowledge_retries_on_a_full_disk_under_an_outage_policy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A finished job must not run again because its outcome could not be stored."""
    from batchq.spool import store as module

    store = SpoolStore(tmp_path / "s")
    store.enqueue(Q, [a_job("a"), a_job("b")])
    claims = claim_all(store, "w1")
    db = store._database._opened()
    retries = 0

    def full(point: str) -> None:
        if point == "T3":
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            raise error

    def give_up() -> bool:
        nonlocal retries
        retries += 1
        if retries == 3:
            monkeypatch.undo()
        return False

    monkeypatch.setattr(module, "_FULL_RETRY_S", 0.001)
    monkeypatch.setattr(fs, "passed", full)
    with pytest.raises(StoreFull):
        store.acknowledge(Q, "w1", [Completed(claims[0])])
    store.set_outage_policy(OutagePolicy(retry_until=give_up))
    assert store.acknowledge(Q, "w1", [Completed(claims[0])]) == [ResultCode.OK]
    assert retries == 3
    assert not db.in_transaction
    store.close()
    check_counters(tmp_path / "s")


@pytest.mark.process
def test_jobs_finish_without_free_inodes(tmp_path: Path) -> None:
    """The reserve frees inodes for the WAL and the FIFO."""
    with small(tmp_path / "disk", inodes=80) as disk:
        store = SpoolStore(disk / "s")
        store.enqueue(Q, [a_job() for _ in range(50)])
        ingest(store)
        store.close()
        use_up_inodes(disk)
        assert fs.free_inodes(str(disk)) == 0
        store = SpoolStore(disk / "s")
        waiter = store.wake_waiter([Q])
        waiter.arm()
        use_up_inodes(disk)
        assert finish_all(store, "w1") == 50
        waiter.close()
        store.close()
        check_counters(disk / "s")


@pytest.mark.process
def test_read_only_disk_raises_store_unavailable(tmp_path: Path) -> None:
    with small(tmp_path / "disk") as disk:
        SpoolStore(disk / "s").close()
        remount(disk, "ro")
        with pytest.raises(StoreUnavailable, match=str(disk)):
            SpoolStore(disk / "s")
        with pytest.raises(StoreUnavailable, match="Read-only file system"):
            drop(disk / "s", [(Q, a_job())])
        with pytest.raises(StoreUnavailable, match="Read-only file system"):
            SpoolStore(disk / "new")


@pytest.mark.process
def test_running_out_of_descriptors_fails_the_call_without_lasting_damage(tmp_path: Path) -> None:
    code = """
    import os, resource, sys
    from batchq.errors import StoreError
    from batchq.job import NewJob
    from batchq.spool import SpoolStore, drop
    path = sys.argv[1]
    from tests.support.spools import ingest
    SpoolStore(path).close()
    jobs = iter(range(10**6))
    def job(): return NewJob(f"a{next(jobs)}", b'{"job":"x"}')
    drop(path, [("mail", job()) for _ in range(3)])
    drop(path, [("mail", job())])
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    failed = 0
    for spare in range(12):
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        low = os.open("/dev/null", os.O_RDONLY)
        os.close(low)
        resource.setrlimit(resource.RLIMIT_NOFILE, (low + spare, hard))
        store = None
        try:
            store = SpoolStore(path)
            store.enqueue("mail", [job()])
            ingest(store)
            store.wake_waiter(["mail"]).close()
        except StoreError:
            failed += 1
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        if store is not None:
            store.close()
    store = SpoolStore(path)
    while ingest(store).files:
        pass
    assert 3 < failed < 12, failed
    assert os.listdir(path + "/inbox/bad") == []
    pending = store.stats("mail").counts["pending"]
    print(pending, len(os.listdir("/dev/fd")))
    """
    done = run(code, str(tmp_path / "s"))
    assert done.returncode == 0, done.stderr
    pending, descriptors = map(int, done.stdout.split())
    assert pending >= 4
    assert descriptors < 15, "descriptors leak when a call fails"
    check_counters(tmp_path / "s")


def test_clock_jumps_lose_no_job_and_start_none_early(tmp_path: Path) -> None:
    clock = ManualClock()
    store = SpoolStore(tmp_path / "s", clock=clock)
    store.enqueue(Q, [a_job("first"), a_job("later", delay_ms=60_000)])
    [claim] = claim_all(store, "w1")
    due = store.jobs(Q, State.DELAYED).jobs[0].since_ms
    clock.jump(-3_600_000)
    drop(tmp_path / "s", [(Q, a_job("file"))], clock=clock)
    assert ingest(store) == Ingested(1, 1, 0)
    store.enqueue(Q, [a_job("second", delay_ms=0)])
    # The jump makes the delayed job late, but never early.
    store.promote(Q)
    assert [one.id for one in store.claim(Q, "w1", 9, 1).claims] == ["file", "second"]
    # Without a renewal, the lease would last an extra hour.
    store.renew(Q, ["w1"], LEASE_MS)
    assert store.leases(Q).ends["w1"] <= store.now_ms() + LEASE_MS
    assert store.acknowledge(Q, "w1", [Completed(claim)]) == [ResultCode.OK]
    clock.jump(due - 1 - store.now_ms())
    assert store.promote(Q).moved == 0
    clock.jump(86_400_000)
    # A worker whose lease expired through the jump can still claim. Only a reaper ends a lease.
    assert [one.id for one in store.claim(Q, "w1", 9, 2).claims] == ["later"]
    assert store.stats(Q).counts["active"] == 3
    store.close()
    check_counters(tmp_path / "s")


def test_syncing_the_parents_ends_at_a_root_that_is_no_mount_point(tmp_path, monkeypatch):
    synced = []

    def sync_once(path):
        assert Path(path) not in synced
        synced.append(Path(path))

    monkeypatch.setattr(fs.os.path, "ismount", lambda path: False)
    monkeypatch.setattr(fs.os, "access", lambda path, mode: True)
    monkeypatch.setattr(fs, "flush_dir", sync_once)
    fs.flush_parents(str(tmp_path))
    assert synced == list(tmp_path.resolve().parents)
