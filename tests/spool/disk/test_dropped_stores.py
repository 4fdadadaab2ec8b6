"""The garbage collector can finalize a store at any moment, so it must not wait for a lock."""

import gc

import pytest

from batchq.spool import SpoolStore
from batchq.spool.disk import fs
from batchq.spool.engine.database import Flush
from tests.support.operations import Q, put

pytestmark = pytest.mark.gate


def test_store_that_is_collected_inside_a_transaction_is_closed_by_the_next_open(tmp_path, monkeypatch):
    waits = []
    monkeypatch.setattr(fs, "lock", waits.append)
    dropped, kept = SpoolStore(tmp_path), SpoolStore(tmp_path)
    put(dropped, "a")
    with kept._database.write(Flush.ACCEPTED):
        del dropped
        gc.collect()
    assert waits == []
    assert kept.stats(Q).counts["pending"] == 1
    kept.close()
    SpoolStore(tmp_path).close()
    assert not (tmp_path / "queue.db-wal").exists(), "the last connection deletes the log"


def test_store_that_is_collected_beside_no_writer_is_closed_at_once(tmp_path):
    put(SpoolStore(tmp_path), "a")
    gc.collect()
    assert not (tmp_path / "queue.db-wal").exists()
