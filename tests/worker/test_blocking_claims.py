"""Blocking claims, which Redis runs as soon as a notification arrives."""

import select
from collections.abc import Iterator

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import ClaimRequest
from batchq.job import Claims, Completed
from batchq.stores.redis import waiting
from batchq.stores.redis.store import RedisStore
from tests.support.operations import LEASE_MS, Q, active, put, register_worker, take
from tests.support.servers import Server
from tests.support.waiting import DEADLINE_S


@pytest.fixture
def store(redis_server: Server, prefix: str) -> Iterator[RedisStore]:
    handle = RedisStore(redis_server.url, prefix=prefix)
    register_worker(handle)
    # Claim once, as a worker does before it waits, so that the server has the script.
    assert take(handle) == []
    yield handle
    handle.close()


def read_reply(waiter: waiting.ClaimingWaiter) -> Claims | None:
    """Wait for the reply and return its claims."""
    assert select.select([waiter], [], [], DEADLINE_S)[0]
    claims = waiter.take()[Q]
    assert not waiter.is_armed
    return claims


def armed_waiter(store: RedisStore, want: int = 1, lease_ms: int = LEASE_MS) -> waiting.ClaimingWaiter:
    waiter = store.claiming_waiter(Q, lambda: ClaimRequest("w1", want, lease_ms))
    waiter.arm()
    assert waiter.is_armed
    return waiter


def test_notification_claims_a_job_without_a_second_call(store: RedisStore) -> None:
    waiter = armed_waiter(store, want=2)
    for name in ("a", "b"):
        put(store, name)
        reply = read_reply(waiter)
        assert reply is not None
        assert reply.code is ResultCode.OK
        [claim] = reply.claims
        assert claim.id == name
        assert store.jobs(Q, State.ACTIVE).jobs[0].worker == "w1"
        assert not waiter.take()
        assert store.acknowledge(Q, "w1", [Completed(claim)]) == [ResultCode.OK]
        waiter.arm()
    waiter.close()


def test_wait_without_a_notification_ends_with_an_empty_claim(
    store: RedisStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting, "WAIT_S", 0.05)
    monkeypatch.setattr(waiting, "OVERDUE_S", 3600)
    waiter = armed_waiter(store)
    assert read_reply(waiter) == Claims(ResultCode.OK)
    waiter.close()


def test_late_blocking_claim_takes_nothing_while_the_worker_holds_a_job(store: RedisStore) -> None:
    claim = active(store, "a")
    waiter = armed_waiter(store)
    put(store, "b")
    reply = read_reply(waiter)
    assert reply is not None
    assert reply.code is ResultCode.HELD
    assert [(one.id, one.token) for one in reply.claims] == [(claim.id, claim.token)]
    assert [job.id for job in store.jobs(Q, State.PENDING).jobs] == ["b"]
    waiter.close()


@pytest.mark.parametrize("end", ["closed", "overdue"])
def test_next_claim_finds_the_jobs_of_an_unread_reply(
    store: RedisStore, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    waiter = armed_waiter(store)
    put(store, "a")
    assert select.select([waiter], [], [], DEADLINE_S)[0]
    assert not store.has_lost_reply
    if end == "closed":
        waiter.close()
    else:
        now = waiting.monotonic()
        monkeypatch.setattr(waiting, "monotonic", lambda: now + 60)
        monkeypatch.setattr(waiting, "wait_for", lambda fd, seconds: [])
        waiter.arm()
    assert store.has_lost_reply
    answer = store.claim(Q, "w1", 1, 0)
    assert answer.code is ResultCode.HELD
    assert [claim.id for claim in answer.claims] == ["a"]
    waiter.close()


def test_refused_blocking_claim_falls_back_to_a_plain_claim(store: RedisStore, redis_server: Server) -> None:
    waiter = armed_waiter(store)
    redis_server.client.script_flush()
    put(store, "a")
    assert read_reply(waiter) is None
    assert [claim.id for claim in take(store)] == ["a"]
    waiter.close()


def test_blocking_claim_takes_nothing_after_half_of_the_lease(store: RedisStore) -> None:
    """The worker may be frozen, and would keep the job from other workers."""
    # Make it look as if more than half of the lease has passed.
    waiter = armed_waiter(store, lease_ms=4 * LEASE_MS)
    put(store, "a")
    assert read_reply(waiter) is None
    assert [job.id for job in store.jobs(Q, State.PENDING).jobs] == ["a"]
    other = store.wake_waiter([Q])
    other.arm()
    assert select.select([other], [], [], DEADLINE_S)[0]
    assert other.take()
    other.close()
    assert [claim.id for claim in take(store)] == ["a"]
    waiter.close()


def test_claims_that_are_read_late_are_checked_with_the_server(
    store: RedisStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process may have been frozen until its lease expired."""
    waiter = armed_waiter(store)
    put(store, "a")
    assert select.select([waiter], [], [], DEADLINE_S)[0]
    now = waiting.monotonic()
    monkeypatch.setattr(waiting, "monotonic", lambda: now + LEASE_MS / 2000)
    assert read_reply(waiter) is None
    assert store.has_lost_reply
    answer = store.claim(Q, "w1", 1, 0)
    assert (answer.code, [claim.id for claim in answer.claims]) == (ResultCode.HELD, ["a"])
    waiter.close()
