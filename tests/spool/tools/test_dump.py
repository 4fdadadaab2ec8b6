"""Dumping a spool and loading the dump."""

import sqlite3
from pathlib import Path

import pytest

from batchq.core.util.clock import SYSTEM
from batchq.errors import ConfigError, StoreError
from batchq.spool import SpoolStore
from batchq.spool.disk.database import FileDatabase
from batchq.spool.tools import dump
from batchq.spool.tools.check import Level, check
from tests.spool.tools.helpers import dumped, levels
from tests.support.spools import Q, check_counters


def loaded(path: Path, lines: list[bytes]) -> int:
    database = FileDatabase(str(path), clock=SYSTEM, durability="power")
    try:
        return dump.load(database, lines)
    finally:
        database.close()


def test_dump_and_salvage_cover_every_table(path: Path) -> None:
    db = sqlite3.connect(path / "queue.db")
    tables = {name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type='table'")}
    db.close()
    assert set(dump.TABLES) | {"note", "master"} == tables


def test_loading_a_dump_restores_the_same_database(path: Path, tmp_path: Path) -> None:
    lines = dumped(path)
    assert loaded(tmp_path / "new", lines) == 7
    assert dumped(tmp_path / "new")[1:] == lines[1:]
    assert levels(check(str(tmp_path / "new"))) <= {Level.NOTE}
    store = SpoolStore(tmp_path / "new")
    [claim] = store.claim(Q, "w1", 0, 0).claims or store.seal(Q, "w1").claims
    assert claim.id == "active"
    dead = store.get(Q, "dead")
    assert dead is not None
    assert (dead.reason, dead.errors[0]["error"]) == ("bad", "boom")
    kept = store.get(Q, "kept")
    assert kept is not None
    assert kept.result == {"a": 1.5}
    store.close()


def test_loading_an_edited_dump_recomputes_the_counts(path: Path, tmp_path: Path) -> None:
    lines = [line for line in dumped(path) if b'"id":"p1"' not in line and b'"table":"batch"' not in line]
    lines = [line.replace(b'"state":"dead"', b'"state":"pending"') for line in lines]
    assert loaded(tmp_path / "new", lines) == 6
    store = SpoolStore(tmp_path / "new")
    assert store.stats(Q).counts == {"pending": 2, "delayed": 1, "active": 1, "completed": 1, "dead": 0}
    store.close()
    check_counters(tmp_path / "new")


INVALID_DUMPS = {
    b"": "expected a line with batchq_dump",
    b'{"batchq_dump":9}': "line 1: expected batchq_dump 1, found 9",
    b'{"batchq_dump":1,"schema":999}': "line 1: expected schema",
    b'{"batchq_dump":1,"schema":1}\n{"table":"job","colour":1,"row":{"job":"x","t":1},"state":"pending"}': (
        "unknown column"
    ),
    b'{"batchq_dump":1,"schema":1}\n\n{"table":"x"}': "line 3: table: expected one of tally",
    b'{"batchq_dump":1,"schema":1}\n{"table":"job","row":5}': "line 2: row: expected an object with job and t, found 5",
    b'{"batchq_dump":1,"schema":1}\n{"table":"job","row":{"job":"x","t":1},"state":"no"}': "'no' is not a valid",
    b'{"batchq_dump":1,"schema":1}\n{': "line 2:",
}


@pytest.mark.parametrize("text", INVALID_DUMPS)
def test_invalid_dump_is_refused_whole(tmp_path: Path, text: bytes) -> None:
    with pytest.raises(ConfigError, match=INVALID_DUMPS[text]):
        loaded(tmp_path / "new", text.split(b"\n"))
    assert len(dumped(tmp_path / "new")) == 1


def test_load_needs_an_empty_spool(path: Path) -> None:
    with pytest.raises(StoreError, match="expected an empty spool to load into"):
        loaded(path, dumped(path))
