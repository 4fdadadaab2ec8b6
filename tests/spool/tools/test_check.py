"""Checking and repairing a spool."""

import os
import sqlite3
from collections.abc import Callable
from pathlib import Path

import pytest

from batchq.errors import StoreCorrupt, StoreUnavailable
from batchq.spool import SpoolStore, drop
from batchq.spool.disk import fs
from batchq.spool.tools.check import Level, check, is_healthy
from tests.spool.tools.helpers import dumped, execute, levels
from tests.support.spools import LEASE_MS, Q, a_job, check_counters, claim_all


def test_intact_spool_has_no_problems(path: Path) -> None:
    found = check(str(path))
    assert levels(found) <= {Level.NOTE}, found


def test_check_of_a_missing_spool_creates_nothing(tmp_path: Path) -> None:
    with pytest.raises(StoreUnavailable, match="found nothing there"):
        check(str(tmp_path / "none"), repair=True)
    assert os.listdir(tmp_path) == []
    (tmp_path / "empty").mkdir()
    with pytest.raises(StoreUnavailable, match="found an empty directory"):
        check(str(tmp_path / "empty"), repair=True)
    assert os.listdir(tmp_path / "empty") == []


def test_inbox_only_spool_has_no_problems_and_gets_no_database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fs, "kind_of_fs", lambda path, table=None: "nfs4")
    drop(tmp_path / "s", [(Q, a_job())])
    before = sorted(os.listdir(tmp_path / "s"))
    found = check(str(tmp_path / "s"), repair=True)
    assert levels(found) == {Level.NOTE}, found
    assert any("1 files are waiting" in one.text for one in found)
    assert sorted(os.listdir(tmp_path / "s")) == before


BROKEN: dict[str, tuple[tuple[str, ...], str]] = {
    "count": (("UPDATE tally SET n_pending=7 WHERE queue='mail'",), "1 queues with incorrect job counts"),
    "totals": (("UPDATE tally SET completed=completed+3",), "2 queues whose totals do not add up"),
    "job deleted": (
        ("DELETE FROM job WHERE id='p1'", "UPDATE batch SET cancelled=1"),
        "1 queues with incorrect job counts",
    ),
    "counters deleted": (("DELETE FROM tally WHERE queue='other'",), "1 queues that have jobs but no counters"),
    "state": (("UPDATE job SET state=9 WHERE id='p2'",), "1 jobs in an invalid state"),
    "no owner": (("UPDATE job SET owner=NULL WHERE state=2",), "1 active jobs that no worker holds"),
    "owner": (("UPDATE job SET owner='w' WHERE id='p1'",), "1 jobs that have an owner and are not active"),
    "no lease": (("DELETE FROM lease",), "1 active jobs of workers without a lease"),
    "orphaned history": (("INSERT INTO note(seq) VALUES(999)",), "1 error histories that belong to no job"),
    "missing history": (("DELETE FROM note",), "jobs whose error history is missing"),
    "position": (("UPDATE tally SET tail=0",), "queues with job positions beyond"),
    "row": (("UPDATE job SET row=x'7b' WHERE id='p2'",), "1 invalid job records"),
}


@pytest.mark.gate
@pytest.mark.parametrize("name", BROKEN)
def test_inconsistent_database_is_reported_and_repaired(path: Path, name: str) -> None:
    statements, text = BROKEN[name]
    execute(path, *statements)
    for _ in range(2):
        found = check(str(path))
        assert not is_healthy(found)
        assert any(one.level is Level.MENDABLE and text in one.text for one in found), found
    found = check(str(path), repair=True)
    assert any(one.level is Level.MENDED and text in one.text for one in found), found
    if name == "row":
        # The invalid record is kept for inspection.
        [kept] = [one for one in (path / "inbox" / "bad").iterdir() if one.suffix != ".why"]
        assert kept.read_bytes() == b"{"
        assert "job 'p2' of queue 'mail'" in Path(f"{kept}.why").read_text()
        kept.unlink()
        Path(f"{kept}.why").unlink()
    else:
        assert is_healthy(found), found
    assert levels(check(str(path))) <= {Level.NOTE}
    check_counters(path)
    store = SpoolStore(path)
    assert store.claim("other", "w", 1, 0).code is not None
    store.close()


def test_job_without_a_lease_runs_again_after_repair(path: Path) -> None:
    execute(path, "DELETE FROM lease")
    assert is_healthy(check(str(path), repair=True))
    store = SpoolStore(path)
    assert store.leases(Q).ends == {"w1": 0}
    assert [claim.id for claim in store.seal(Q, "w1").claims] == ["active"]
    store.close()


def test_batch_with_a_missing_job_is_not_repaired_automatically(path: Path) -> None:
    execute(path, "UPDATE job SET batch=NULL")
    found = check(str(path), repair=True)
    assert [one for one in found if one.level is Level.FAULT and "1 batches whose pending count" in one.text]


def test_index_with_a_missing_entry_is_rebuilt(path: Path) -> None:
    db = sqlite3.connect(path / "queue.db", isolation_level=None)
    db.execute("PRAGMA writable_schema=1")
    [[text]] = db.execute("SELECT sql FROM sqlite_master WHERE name='job_pending'")
    db.execute("UPDATE sqlite_master SET sql=replace(sql,'state=0','state=77') WHERE name='job_pending'")
    db.close()
    db = sqlite3.connect(path / "queue.db", isolation_level=None)
    db.execute("REINDEX job_pending")
    db.execute("PRAGMA writable_schema=1")
    db.execute("UPDATE sqlite_master SET sql=? WHERE name='job_pending'", (text,))
    db.close()
    assert any("missing from index job_pending" in one.text for one in check(str(path)))
    found = check(str(path), repair=True)
    assert is_healthy(found), found
    assert levels(check(str(path))) <= {Level.NOTE}
    store = SpoolStore(path)
    store.register(Q, "w2", LEASE_MS)
    assert [claim.id for claim in store.claim(Q, "w2", 9, 0).claims] == ["p2", "p1"]
    store.close()


def _open_permissions(path: Path) -> None:
    (path / "queue.db").chmod(0o644)
    (path / "inbox" / "new").chmod(0o777)


def _leftover_files(path: Path) -> None:
    (path / "FORMAT.123.abcd").touch()
    (path / "inbox" / "bad" / "a.why").write_text("gone\n")
    (path / "inbox" / "tmp" / "old").touch()
    for name in ("FORMAT.123.abcd", "inbox/tmp/old"):
        os.utime(path / name, (1, 1))


@pytest.mark.parametrize("damage", [_open_permissions, _leftover_files])
def test_open_permissions_and_leftover_files_are_repaired(path: Path, damage: Callable[[Path], None]) -> None:
    damage(path)
    assert not is_healthy(check(str(path)))
    assert is_healthy(check(str(path), repair=True))
    assert levels(check(str(path))) <= {Level.NOTE}
    assert not (path / "FORMAT.123.abcd").exists()
    assert (path / "queue.db").stat().st_mode & 0o077 == 0


def test_unknown_file_is_left_alone(path: Path) -> None:
    (path / "notes.txt").write_text("mine")
    found = check(str(path), repair=True)
    assert [one for one in found if one.level is Level.NOTE and "notes.txt" in one.text]
    assert (path / "notes.txt").read_text() == "mine"


@pytest.mark.parametrize(
    ("table", "statement"),
    [
        ("job", "UPDATE job SET attempts='many' WHERE id='p1'"),
        ("job", "UPDATE job SET queue=x'6162' WHERE id='elsewhere'"),
        ("note", "UPDATE note SET reason=x'ff'"),
        ("tally", "UPDATE tally SET tail=0.5"),
        ("lease", "UPDATE lease SET until='never'"),
        ("batch", "UPDATE batch SET name='{'"),
        ("gate", f"INSERT INTO gate VALUES('{Q}','g','{{')"),
    ],
)
def test_invalid_column_value_is_a_fault_and_can_still_be_dumped(path: Path, table: str, statement: str) -> None:
    execute(path, statement)
    found = [one for one in check(str(path)) if one.level is Level.FAULT]
    assert any(f"of the table {table} contain invalid values" in one.text for one in found), found
    assert dumped(path)


def test_invalid_counter_value_raises_store_corrupt(path: Path) -> None:
    execute(path, "UPDATE tally SET n_active='many'")
    store = SpoolStore(path)
    with pytest.raises(StoreCorrupt, match="contains an invalid value"):
        claim_all(store, "w2")
    store.close()


def test_low_disk_space_is_a_fault(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fs, "free_bytes", lambda path: 1 << 20)
    assert any(one.level is Level.FAULT and "1 MiB free" in one.text for one in check(str(path)))
