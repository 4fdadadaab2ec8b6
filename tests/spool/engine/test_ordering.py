"""Groups and sequences in a spool's database: its schema version, backups and repairs."""

import sqlite3
from contextlib import closing

import pytest

from batchq.core.formats.record import with_policy
from batchq.errors import QueueFull
from batchq.job import Completed, NewJob, pack_row
from batchq.spool import SpoolStore
from batchq.spool.tools import dump, salvage
from batchq.spool.tools.check import Level, check
from tests.support.spools import Q


def job(job_id, **policy):
    return NewJob(job_id, with_policy(pack_row("send"), policy) if policy else pack_row("send"))


def version(store):
    return store._database.query("PRAGMA user_version")[0][0]


def drain(store):
    store.register(Q, "w", 60_000)
    ids = []
    while claims := store.claim(Q, "w", 1, 0).claims:
        store.acknowledge(Q, "w", [Completed(*claims)])
        ids.append(claims[0].id)
    return " ".join(ids)


def problems(path, repair=False):
    return [one.text for one in check(str(path), repair=repair) if one.level is not Level.NOTE]


@pytest.fixture
def store(tmp_path):
    with closing(SpoolStore(tmp_path / "s", durability="process")) as store:
        yield store


@pytest.fixture
def backlog(store):
    store.enqueue(Q, [job(name, group=name[0]) for name in ("a0", "a1", "b0", "b1")])
    store.enqueue(Q, [job(name, sequence="s") for name in ("s0", "s1", "s2")])
    return store


@pytest.mark.parametrize("policy", [{"group": "g"}, {"sequence": "s"}])
def test_first_job_with_a_group_or_sequence_raises_the_schema_version(store, policy):
    store.enqueue(Q, [job("plain"), job("unique", key="send k")])
    store.enqueue(Q, [job("duplicate", key="send k", **policy)])
    with pytest.raises(QueueFull):
        store.enqueue(Q, [job("refused", **policy)], max_pending=1)
    assert version(store) == 3
    store.enqueue(Q, [job("first", **policy)])
    store.close()
    assert version(store) == 4
    assert sorted(drain(store).split()) == ["first", "plain", "unique"]


@pytest.mark.parametrize("tool", ["dump", "salvage"])
def test_restored_spool_keeps_the_order_and_the_version(backlog, tmp_path, tool):
    lines = list(dump.dump(backlog._database))
    backlog.close()
    if tool == "salvage":
        salvage.salvage(backlog.path, str(tmp_path / "new"))
    with closing(SpoolStore(tmp_path / "new")) as restored:
        if tool == "dump":
            dump.load(restored._database, lines)
        assert problems(restored.path) == []
        assert (version(restored), restored.stats(Q).blocked) == (4, 2)
        assert drain(restored) == "a0 b0 s0 a1 b1 s1 s2"


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("DELETE FROM job WHERE id IN ('s0','a0')", "a1 b0 s1 b1 s2"),
        ("UPDATE job SET state=9 WHERE id='s0'", "a0 b0 s1 a1 b1 s2"),
        ("DELETE FROM group_turn", "a0 b0 s0 a1 b1 s1 s2"),
        ("DELETE FROM blocked", "a0 b0 s0 a1 b1 s1 s2"),
        ("DELETE FROM sequence_member", "a0 b0 s0 a1 b1 s1 s2"),
    ],
)
def test_repair_lets_every_remaining_job_run(backlog, statement, expected):
    with closing(sqlite3.connect(f"{backlog.path}/queue.db")) as db, db:
        db.execute(statement)
    assert problems(backlog.path, repair=True)
    assert problems(backlog.path) == []
    assert drain(backlog) == expected
    assert backlog.stats(Q).blocked == 0
