"""Damaged job records are marked dead without affecting other jobs or reads."""

import sqlite3
from contextlib import closing

import orjson
import pytest

from batchq.core.formats.batch import NewBatch
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.job import Buried, Completed, Released
from batchq.spool import SpoolStore
from tests.support.spools import Q, a_job, check_counters, claim_all

COLUMNS = ("rank", "place", "at", "attempts", "forgiven", "crashes", "lost", "cancel", "given", "noted")


@pytest.fixture
def store(tmp_path):
    with closing(SpoolStore(tmp_path / "s", durability="process")) as store:
        store.begin(Q, NewBatch("b", "", b"", b""))
        store.enqueue(Q, [a_job(id, batch="b") for id in ("a", "bad", "c")])
        yield store
    check_counters(tmp_path / "s")


def damage(store, assignment, table="job", id="bad"):
    with closing(sqlite3.connect(f"{store.path}/queue.db")) as db, db:
        db.execute(f"UPDATE {table} SET {assignment} WHERE seq=(SELECT seq FROM job WHERE id=?)", (id,))


def listed(store, state):
    jobs, cursor = store.jobs(Q, state, limit=1)
    while cursor:
        more, cursor = store.jobs(Q, state, cursor=cursor, limit=1)
        jobs += more
    return orjson.loads(orjson.dumps([job.as_dict() for job in jobs]))


@pytest.mark.parametrize(
    "assignment",
    [*(f"{name}='x'" for name in COLUMNS), "place=1.5", "lost=x'ff'", f"attempts={2**63 - 1}", "id=x'ff'"],
)
def test_pending_job_with_an_invalid_column_dies_and_can_be_requeued(store, assignment):
    damage(store, assignment)
    assert len(listed(store, State.PENDING)) == store.stats(Q).counts["pending"] == 3
    assert [claim.id for claim in claim_all(store, "w")] == ["a", "c"]
    [dead] = listed(store, State.DEAD)
    assert (dead["reason"], dead["args"]) == ("unreadable", ["x"])
    assert f" {assignment.split('=')[0]}=" in dead["error"]
    assert store.batch(Q, "b").dead == 1
    assert store.requeue(Q, [dead["id"]]).codes == [ResultCode.OK]
    assert [claim.attempt for claim in claim_all(store, "w2")] == [1]


def test_pending_job_with_an_invalid_state_dies(store):
    damage(store, "state='x'")
    assert len(claim_all(store, "w")) == 2
    assert claim_all(store, "w2") == []
    assert store.get(Q, "bad").reason == "unreadable"


def test_damaged_active_job_does_not_block_other_outcomes(store):
    claims = claim_all(store, "w")
    damage(store, "rank='x'")
    assert store.acknowledge(Q, "w", list(map(Released, claims))) == [ResultCode.OK, ResultCode.STALE, ResultCode.OK]
    assert store.get(Q, "bad").reason == "unreadable"


def test_damaged_active_job_can_complete(store):
    claims = claim_all(store, "w")
    damage(store, "rank='x'")
    assert store.acknowledge(Q, "w", list(map(Completed, claims))) == [ResultCode.OK] * 3
    assert store.batch(Q, "b").completed == 3


@pytest.mark.parametrize("assignment", ["gate SET state='{'", "gate SET state='[1]'", "guest SET pass='[]'"])
def test_damaged_limiter_record_does_not_leak_a_slot(store, assignment):
    first, second, _ = claim_all(store, "w")
    limiters = (LimiterSpec("g", limit=1),)
    assert store.admit(Q, "w", [Admission(first, limiters)]) == [ResultCode.OK]
    with closing(sqlite3.connect(f"{store.path}/queue.db")) as db, db:
        db.execute(f"UPDATE {assignment}")
    assert store.admit(Q, "w", [Admission(second, limiters)]) == [ResultCode.PARKED]
    store.acknowledge(Q, "w", [Completed(first)])
    [woken] = claim_all(store, "w2")
    assert store.admit(Q, "w2", [Admission(woken, limiters)]) == [ResultCode.OK]


def test_damaged_active_job_does_not_block_recovery(store):
    claim_all(store, "w")
    damage(store, "attempts='x'")
    assert [claim.id for claim in store.seal(Q, "w").claims] == ["a", "c"]


def test_damaged_active_job_releases_its_concurrency_permit(store):
    first, bad, _ = claim_all(store, "w")
    limiters = (LimiterSpec("g", limit=1),)
    assert store.admit(Q, "w", [Admission(bad, limiters)]) == [ResultCode.OK]
    damage(store, "attempts='x'")
    assert store.admit(Q, "w", [Admission(first, limiters)]) == [ResultCode.OK]


def test_delayed_job_with_an_invalid_due_time_dies(store):
    claim_all(store, "w")
    store.enqueue(Q, [a_job("late", delay_ms=3_600_000)])
    damage(store, "at='x'", id="late")
    assert claim_all(store, "w2") == []
    assert store.promote(Q) == (0, None, (), (), False)
    assert store.get(Q, "late").reason == "unreadable"


@pytest.mark.parametrize("value", ["7", "'{'", "x'ff'"])
def test_job_with_a_malformed_history_dies(store, value):
    store.acknowledge(Q, "w", [Released(claim, b'{"error":"stopped"}') for claim in claim_all(store, "w")])
    damage(store, f"errors={value},result={value},reason=x'ff'", "note")
    assert len(listed(store, State.PENDING)) == 3
    assert [claim.id for claim in claim_all(store, "w2")] == ["a", "c"]
    store.requeue(Q, ["bad"])
    assert [claim.id for claim in claim_all(store, "w3")] == ["bad"]


@pytest.mark.parametrize("value", ["7", "'{'", """'{"job":1,"args":2,"t":"x"}'"""])
def test_malformed_payload_reaches_the_worker_and_can_be_listed(store, value):
    damage(store, f"row={value}")
    _, bad, _ = claim_all(store, "w")
    assert bad.row == value.strip("'").encode()
    store.acknowledge(Q, "w", [Buried(bad, "unreadable", b"")])
    assert [(job["id"], job["job"], job["args"]) for job in listed(store, State.DEAD)] == [("bad", "?", [])]
