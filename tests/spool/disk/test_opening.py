"""Opening the database: identification and schema migrations."""

import sqlite3
import stat
from pathlib import Path

import pytest

from batchq.core.formats.batch import NewBatch
from batchq.core.formats.states import ResultCode, State
from batchq.errors import StoreCorrupt, StoreError, StoreFull, StoreVersion
from batchq.spool import SpoolStore
from batchq.spool.disk import database, fs, opening
from batchq.spool.engine.schema import APPLICATION_ID, MIGRATIONS, NEWEST_VERSION, USER_VERSION
from batchq.spool.tools.check import check
from tests.support.spools import Q, a_job, check_counters


def _execute(path: Path, *statements: str) -> None:
    db = sqlite3.connect(path / "queue.db")
    for statement in statements:
        db.execute(statement)
    db.commit()
    db.close()


def test_newer_schema_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    SpoolStore(tmp_path / "s").close()
    _execute(tmp_path / "s", f"PRAGMA user_version={NEWEST_VERSION + 1}")
    before = (tmp_path / "s" / "queue.db").read_bytes()
    with pytest.raises(StoreVersion, match=f"has schema {NEWEST_VERSION + 1}, this batchq writes schema 4"):
        SpoolStore(tmp_path / "s")
    assert (tmp_path / "s" / "queue.db").read_bytes() == before


def test_schema_1_is_migrated_to_the_current_schema(tmp_path: Path) -> None:
    before = SpoolStore(tmp_path / "s")
    before.enqueue(Q, [a_job("old")])
    before.close()
    _execute(
        tmp_path / "s",
        "DROP INDEX batch_ended",
        "DROP TABLE batch",
        "ALTER TABLE job DROP COLUMN batch",
        *(f"DROP TABLE {name}" for name in ("gate", "guest", "waiter", "passed", "visit", "turn")),
        "PRAGMA user_version=1",
    )
    store = SpoolStore(tmp_path / "s")
    store.begin(Q, NewBatch("b"))
    store.enqueue(Q, [a_job("new", batch="b")])
    assert [job.batch for job in store.jobs(Q, State.PENDING).jobs] == ["", "b"]
    assert [batch.total for batch in store.batches(Q)] == [1]
    store.close()
    fresh = SpoolStore(tmp_path / "fresh")
    fresh.close()
    assert _schema(tmp_path / "s") == _schema(tmp_path / "fresh")


def _schema(path: Path) -> tuple[int, set[tuple[str, ...]]]:
    """Return the schema version, and the columns and indexes of all tables."""
    db = sqlite3.connect(path / "queue.db")
    [[version]] = db.execute("PRAGMA user_version")
    tables = [name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type='table'")]
    facts = {(table, *map(str, row[1:])) for table in tables for row in db.execute(f"PRAGMA table_info({table})")}
    facts |= {("index", name) for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type='index'")}
    db.close()
    return version, facts


def _add_migration(monkeypatch: pytest.MonkeyPatch, *statements: str) -> None:
    """Simulate a later release that has one more migration."""
    for module in (opening, database):
        monkeypatch.setattr(module, "USER_VERSION", NEWEST_VERSION + 1)
        monkeypatch.setattr(module, "NEWEST_VERSION", NEWEST_VERSION + 1)
    monkeypatch.setattr(opening, "MIGRATIONS", {**MIGRATIONS, USER_VERSION: (), NEWEST_VERSION: statements})


def test_migration_keeps_jobs_leaves_a_backup_and_stops_older_writers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = SpoolStore(tmp_path / "s")
    old.enqueue(Q, [a_job("a")])
    with monkeypatch.context() as patch:
        _add_migration(patch, "ALTER TABLE job ADD COLUMN colour TEXT NOT NULL DEFAULT 'blue'")
        new = SpoolStore(tmp_path / "s")
        assert new.enqueue(Q, [a_job("b")]).codes == [ResultCode.OK]
        assert new._database.query("SELECT id, colour FROM job") == [("a", "blue"), ("b", "blue")]
        new.close()
    with pytest.raises(StoreVersion, match=f"has schema {NEWEST_VERSION + 1}, this batchq writes schema 4"):
        old.enqueue(Q, [a_job("c")])
    old.close()
    # The backup from before the migration can be restored.
    kept = tmp_path / "s" / f"queue.db.v{USER_VERSION}"
    assert stat.S_IMODE(kept.stat().st_mode) == 0o600
    assert f"{kept.name}: backup from before a schema migration" in str(check(str(tmp_path / "s")))
    kept.replace(tmp_path / "s" / "queue.db")
    before = SpoolStore(tmp_path / "s")
    assert [job.id for job in before.jobs(Q, State.PENDING).jobs] == ["a"]
    before.close()
    check_counters(tmp_path / "s")


def test_migration_is_refused_without_space_for_the_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    SpoolStore(tmp_path / "s").close()
    before = (tmp_path / "s" / "queue.db").read_bytes()
    _add_migration(monkeypatch, "ALTER TABLE job ADD COLUMN colour TEXT")
    with monkeypatch.context() as patch:
        patch.setattr(fs, "free_bytes", lambda path: 1 << 20)
        with pytest.raises(StoreFull, match=r"expected 16 MiB free for a backup .* found 1; free some space"):
            SpoolStore(tmp_path / "s")
    assert (tmp_path / "s" / "queue.db").read_bytes() == before
    (tmp_path / "s" / f"queue.db.v{USER_VERSION}.new").write_bytes(b"half")
    SpoolStore(tmp_path / "s").close()
    assert (tmp_path / "s" / f"queue.db.v{USER_VERSION}").read_bytes()[:15] == b"SQLite format 3"
    assert not (tmp_path / "s" / f"queue.db.v{USER_VERSION}.new").exists()


def test_failed_migration_is_rolled_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    SpoolStore(tmp_path / "s").close()
    with monkeypatch.context() as patch:
        _add_migration(patch, "ALTER TABLE job ADD COLUMN colour TEXT", "ALTER TABLE no_such ADD COLUMN colour TEXT")
        with pytest.raises(StoreError, match="no such table: no_such"):
            SpoolStore(tmp_path / "s")
    store = SpoolStore(tmp_path / "s")
    assert store.enqueue(Q, [a_job("a")]).codes == [ResultCode.OK]
    store.close()


def test_database_of_another_application_is_refused(tmp_path: Path) -> None:
    SpoolStore(tmp_path / "s").close()
    _execute(tmp_path / "s", "PRAGMA application_id=1")
    with pytest.raises(StoreCorrupt, match="is a database, but not batchq's"):
        SpoolStore(tmp_path / "s")


def test_file_that_is_not_a_database_is_refused(tmp_path: Path) -> None:
    SpoolStore(tmp_path / "s").close()
    (tmp_path / "s" / "queue.db").write_bytes(b"not a database at all" * 1000)
    with pytest.raises(StoreCorrupt, match=r"queue\.db"):
        SpoolStore(tmp_path / "s")


def test_database_header_has_the_application_id_and_schema_version(tmp_path: Path) -> None:
    SpoolStore(tmp_path / "s").close()
    header = (tmp_path / "s" / "queue.db").read_bytes()[:100]
    assert int.from_bytes(header[68:72], "big") == APPLICATION_ID
    assert int.from_bytes(header[60:64], "big") == USER_VERSION
