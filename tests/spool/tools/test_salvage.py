"""Salvaging jobs from a damaged database."""

import os
import random
from pathlib import Path

import pytest

from batchq.core.formats.states import State
from batchq.core.storage.store import Ingested
from batchq.errors import StoreCorrupt, StoreError
from batchq.spool import SpoolStore
from batchq.spool.tools.check import Level, check
from batchq.spool.tools.salvage import salvage
from tests.spool.tools.helpers import create_large_spool, execute, levels
from tests.support.rig import check_spool
from tests.support.spools import Q, check_counters, claim_all, ingest
from tests.support.variants import seeds


@pytest.mark.gate
def test_salvage_loses_only_the_jobs_on_damaged_pages_and_lists_them(tmp_path: Path) -> None:
    ids = create_large_spool(tmp_path / "s", 8000)
    db = tmp_path / "s" / "queue.db"
    data = bytearray(db.read_bytes())
    pages = len(data) // 4096
    rng = random.Random(7)
    # Damage only table leaves (page type 13), so that the index still lists the lost ids.
    leaves = [n for n in range(2, pages) if data[n * 4096] == 13]
    for n in rng.sample(leaves, 5):
        data[n * 4096 : (n + 1) * 4096] = rng.randbytes(4096)
    db.write_bytes(data)
    found = check(str(tmp_path / "s"))
    assert any(one.level is Level.FAULT and "salvage" in one.text for one in found), found
    saved = salvage(str(tmp_path / "s"), str(tmp_path / "new"))
    assert db.read_bytes() == data
    store = SpoolStore(tmp_path / "new")
    stored: set[str] = set()
    cursor = ""
    while True:
        page = store.jobs(Q, State.PENDING, cursor=cursor, limit=1000)
        stored |= {job.id for job in page.jobs}
        cursor = page.cursor
        if not cursor:
            break
    assert len(stored) == saved.jobs > 7000
    assert stored | {id for _, id in saved.lost} == ids
    assert not stored & {id for _, id in saved.lost}
    store.close()
    assert levels(check(str(tmp_path / "new"))) <= {Level.NOTE}
    check_counters(tmp_path / "new")


# The interior pages of the job table are at about 90% of this file. Without them no row can be reached.
@pytest.mark.gate
@pytest.mark.slow_variants("0.25")
@pytest.mark.parametrize("part", [0.25, 0.97])
def test_salvage_recovers_the_start_of_a_truncated_database(tmp_path: Path, part: float) -> None:
    ids = create_large_spool(tmp_path / "s", 8000)
    db = tmp_path / "s" / "queue.db"
    SpoolStore(tmp_path / "empty").close()
    empty = (tmp_path / "empty" / "queue.db").stat().st_size
    os.truncate(db, empty + int((db.stat().st_size - empty) * part))
    saved = salvage(str(tmp_path / "s"), str(tmp_path / "new"))
    assert "job" in saved.torn
    store = SpoolStore(tmp_path / "new")
    stored: set[str] = set()
    cursor = ""
    while page := store.jobs(Q, State.PENDING, cursor=cursor, limit=1000):
        stored |= {job.id for job in page.jobs}
        if not (cursor := page.cursor):
            break
    store.close()
    assert len(stored) == saved.jobs
    known = stored | {id for _, id in saved.lost}
    assert known < ids
    assert len(known) > 8000 * part * 0.8
    assert stored or part < 0.5
    check_spool(str(tmp_path / "new"))  # A partly written row may have been rejected.
    check_counters(tmp_path / "new")


@pytest.mark.gate
@pytest.mark.parametrize("seed", seeds(6, in_gate=2))
def test_salvage_after_random_damage_raises_store_corrupt_or_gives_a_consistent_spool(
    tmp_path: Path, seed: int
) -> None:
    create_large_spool(tmp_path / "s", 2000)
    rng = random.Random(seed)
    db = tmp_path / "s" / "queue.db"
    data = bytearray(db.read_bytes())
    for _ in range(rng.choice((1, 4, 30))):
        at = rng.randrange(100, len(data) - 300)
        # Zeros are unused space, where damage is harmless.
        while not any(data[at : at + 200]):
            at = rng.randrange(100, len(data) - 300)
        data[at : at + 200] = rng.randbytes(200)
    db.write_bytes(data[: rng.choice((len(data), len(data) // 2))])
    assert any(one.level is not Level.NOTE for one in check(str(tmp_path / "s")))
    try:
        salvage(str(tmp_path / "s"), str(tmp_path / "new"))
    except StoreCorrupt:
        return
    found = [one for one in check(str(tmp_path / "new")) if one.level is not Level.NOTE]
    assert all("files were rejected" in one.text for one in found), found
    check_counters(tmp_path / "new")


def test_invalid_utf_8_in_an_id_is_reported_and_salvage_replaces_the_character(path: Path, tmp_path: Path) -> None:
    execute(path, "UPDATE job SET id=CAST(x'70ff' AS TEXT) WHERE id='p1'")
    store = SpoolStore(path)
    with pytest.raises(StoreCorrupt, match="damaged"):
        claim_all(store, "w2")
    with pytest.raises(StoreCorrupt, match="damaged"):
        store.jobs(Q, State.PENDING, cursor="", limit=10)
    store.close()
    assert any(one.level is Level.FAULT and "salvage" in one.text for one in check(str(path)))
    saved = salvage(str(path), str(tmp_path / "new"))
    assert (saved.jobs, saved.lost, saved.torn) == (7, [], [])
    store = SpoolStore(tmp_path / "new")
    assert sorted(claim.id for claim in claim_all(store, "w2")) == ["p2", "p\ufffd"]
    store.close()
    check_counters(tmp_path / "new")


def test_salvage_copies_the_inbox(path: Path, tmp_path: Path) -> None:
    (path / "inbox" / "new" / "a.json").write_text('{"job":"send"}')
    (path / "inbox" / "bad" / "b").write_text("{")
    (path / "inbox" / "sent").mkdir()
    (path / "inbox" / "sent" / "c").write_text("sent")
    saved = salvage(str(path), str(tmp_path / "new"))
    assert (saved.jobs, saved.lost, saved.torn) == (7, [], [])
    store = SpoolStore(tmp_path / "new")
    assert ingest(store) == Ingested(1, 1, 0)
    store.close()
    assert (tmp_path / "new" / "inbox" / "bad" / "b").read_text() == "{"
    assert (tmp_path / "new" / "inbox" / "sent" / "c").read_text() == "sent"
    with pytest.raises(StoreError, match="expected a new directory"):
        salvage(str(path), str(tmp_path / "new"))


def test_salvage_of_an_older_schema_loses_nothing(path: Path, tmp_path: Path) -> None:
    execute(path, "DROP TABLE turn", "DROP TABLE waiter", "PRAGMA user_version=2")
    saved = salvage(str(path), str(tmp_path / "new"))
    assert (saved.jobs, saved.lost, saved.torn) == (7, [], [])
    assert levels(check(str(tmp_path / "new"))) <= {Level.NOTE}
