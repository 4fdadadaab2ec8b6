"""Accepting rejected files, vacuuming and running SQL."""

import os
from pathlib import Path

import orjson
import pytest

from batchq.core.storage.store import Ingested
from batchq.core.util.clock import SYSTEM
from batchq.errors import ConfigError, SpoolError, StoreFull
from batchq.job import Completed
from batchq.spool import SpoolStore
from batchq.spool.disk import fs
from batchq.spool.disk.database import FileDatabase
from batchq.spool.tools import maintenance
from tests.spool.tools.helpers import create_large_spool, dumped
from tests.support.spools import Q, a_job, check_counters, claim_all, ingest


def test_rejected_file_is_accepted_once_it_is_corrected(path: Path) -> None:
    store = SpoolStore(path)
    (path / "inbox" / "new" / "orders.json").write_text('{"job":5}')
    assert ingest(store) == Ingested(0, 0, 1)
    [name] = [one for one in os.listdir(path / "inbox" / "bad") if not one.endswith(".why")]
    layout = store._database.layout
    with pytest.raises(SpoolError, match="still invalid: line 1: job: expected the handler's name"):
        maintenance.accept(layout, name)
    (path / "inbox" / "bad" / name).write_text('{"job":"send","id":"mended"}')
    assert maintenance.accept(layout, f"bad/{name}") == 1
    assert os.listdir(path / "inbox" / "bad") == []
    assert os.listdir(path / "inbox" / "new") == ["orders.json"]
    assert ingest(store) == Ingested(1, 1, 0)
    store.close()


@pytest.mark.parametrize("name", ["../queue.db", "none", "x.why", "", "inbox/new/a", "/etc/passwd"])
def test_accept_refuses_a_name_that_is_not_a_rejected_file(path: Path, name: str) -> None:
    with pytest.raises(SpoolError):
        maintenance.accept(SpoolStore(path)._database.layout, name)


@pytest.mark.gate
def test_vacuum_shrinks_a_database_that_is_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create_large_spool(tmp_path / "s", 6000)
    store = SpoolStore(tmp_path / "s")
    for claims in iter(lambda: claim_all(store, "w1"), []):
        store.acknowledge(Q, "w1", [Completed(claim) for claim in claims])
    store.enqueue(Q, [a_job("left")])
    database = FileDatabase(str(tmp_path / "s"), clock=SYSTEM, durability="power")
    with monkeypatch.context() as patch:
        patch.setattr(fs, "free_bytes", lambda path: 0)
        with pytest.raises(StoreFull, match="vacuum needs"):
            maintenance.vacuum(database)
    before, after = maintenance.vacuum(database)
    assert before > 1_500_000
    assert after < before / 5
    assert after == (tmp_path / "s" / "queue.db").stat().st_size
    database.close()
    assert [claim.id for claim in claim_all(store, "w2")] == ["left"]
    store.close()
    check_counters(tmp_path / "s")


def test_sql_changes_the_database_only_with_write(path: Path) -> None:
    database = FileDatabase(str(path), clock=SYSTEM, durability="power")
    answer = maintenance.ask(database, "SELECT id FROM job WHERE state=0 ORDER BY id", write=False)
    assert (answer.columns, answer.rows) == (["id"], [("elsewhere",), ("p1",), ("p2",)])
    for statement in ("DELETE FROM job", "UPDATE tally SET paused=1", "DROP TABLE job"):
        with pytest.raises(ConfigError, match="use --write to allow changes"):
            maintenance.ask(database, statement, write=False)
    with pytest.raises(ConfigError, match="syntax error"):
        maintenance.ask(database, "SELEC", write=True)
    assert maintenance.ask(database, "UPDATE tally SET paused=0 WHERE queue='other'", write=True).changed == 1
    database.close()
    assert orjson.loads(dumped(path)[2])["paused"] == 0
    check_counters(path)
