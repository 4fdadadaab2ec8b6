"""FORMAT.md describes the spool completely and correctly."""

import json
import re
import shutil
import sqlite3
import subprocess
from pathlib import Path

import pytest

import batchq.spool
from batchq.job import Buried, pack_error
from batchq.spool import SpoolStore
from batchq.spool.engine.schema import USER_VERSION
from batchq.spool.inbox_format import FORMAT_KEYS
from tests.support.spools import Q, a_job, claim_all

TEXT = (Path(batchq.spool.__file__).parent / "FORMAT.md").read_text()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    store = SpoolStore(tmp_path / "s")
    store.enqueue(Q, [a_job("low", priority=-3), a_job("dead", priority=99), a_job("first"), a_job("second")])
    [claim] = [one for one in claim_all(store, "w1", want=1) if one.id == "dead"]
    store.acknowledge(Q, "w1", [Buried(claim, "bad", pack_error("E", "boom", attempt=1, at_ms=1))])
    store.enqueue(Q, [a_job("high", priority=7), a_job("later", delay_ms=9000), a_job("soon", delay_ms=5000)])
    store.close()
    return tmp_path / "s"


def test_every_table_and_column_is_documented(path: Path) -> None:
    db = sqlite3.connect(path / "queue.db")
    for (table,) in db.execute("SELECT name FROM sqlite_master WHERE type='table'").fetchall():
        assert re.search(rf"`{table}`|### {table}:", TEXT), table
        for _, column, *_ in db.execute(f"PRAGMA table_info({table})"):
            if not column.startswith("n_") and table != "tally":
                assert f"`{column}`" in TEXT, (table, column)
    db.close()
    assert f"`user_version` {USER_VERSION}" in TEXT


def test_every_file_and_inbox_key_is_documented(path: Path) -> None:
    for file in path.rglob("*"):
        if file.parent.name == "waiting":
            # These names follow patterns such as <kind>:<queue>:.
            continue
        assert re.search(rf"\b{re.escape(file.name)}\b", TEXT), file
    for key in FORMAT_KEYS:
        assert f"`{key}`" in TEXT, key


@pytest.mark.process
@pytest.mark.skipif(shutil.which("sqlite3") is None, reason="no sqlite3 shell on PATH")
def test_sqlite_shell_can_read_a_spool_as_documented(path: Path) -> None:

    def query(statement: str) -> list[list[str]]:
        done = subprocess.run(
            ["sqlite3", "-readonly", str(path / "queue.db"), statement], capture_output=True, text=True, check=True
        )
        return [line.split("|") for line in done.stdout.splitlines()]

    pending = query(f"SELECT id FROM job WHERE queue='{Q}' AND state=0 ORDER BY rank, place")
    assert pending == [["high"], ["first"], ["second"], ["low"]]
    assert query(f"SELECT id FROM job WHERE queue='{Q}' AND state=1 ORDER BY at, place") == [["soon"], ["later"]]
    [[reason, errors]] = query("SELECT reason, errors FROM job JOIN note USING(seq) WHERE state=3 AND noted=1")
    assert (reason, json.loads(errors)["error"]) == ("bad", "boom")
    invariant = "enqueued+requeued = n_pending+n_delayed+n_active+completed+dead+cancelled+purged+dropped"
    assert query(f"SELECT {invariant} FROM tally") == [["1"]]
    [[row]] = query("SELECT row FROM job WHERE id='first'")
    assert json.loads(row)["job"] == "send"
