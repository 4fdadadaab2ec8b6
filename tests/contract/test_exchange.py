"""Acknowledging outcomes and claiming the next jobs in one round trip."""

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Buried, Claims, Completed, Exchange, Outcome, Released, Snoozed
from tests.support.operations import (
    OUTCOMES,
    Q,
    an_error,
    listed,
    nonzero,
    put,
    register_worker,
    retried,
    snapshot,
    state_of,
    take,
    totals,
)


def test_acknowledges_and_claims_in_one_call(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b", "c", "d")
    claims = take(store, want=2)
    reply = store.exchange(Q, "w1", [Completed(claim) for claim in claims], 5, 0)
    assert reply.codes == (ResultCode.OK, ResultCode.OK)
    assert reply.claimed.code is ResultCode.OK
    assert [(claim.id, claim.token) for claim in reply.claimed.claims] == [("c", 1), ("d", 1)]
    assert listed(store, State.ACTIVE) == ["c", "d"]


def test_mixed_outcomes_are_acknowledged_in_one_call(store: Store) -> None:
    register_worker(store)
    put(store, "ok", "failed", "spent", "bad", "later", "back", "marked", "gone", "ok2", "behind")
    claims = {claim.id: claim for claim in take(store, want=9)}
    store.cancel(Q, ["marked"])
    store.acknowledge(Q, "w1", [Completed(claims["gone"])])
    outcomes: list[Outcome] = [
        Completed(claims["ok"]),
        retried(claims["failed"], 60_000),
        retried(claims["spent"], max_attempts=1),
        Buried(claims["bad"], "buried", an_error()),
        Snoozed(claims["later"], 50_000),
        Released(claims["back"]),
        Released(claims["marked"]),
        Completed(claims["gone"]),
        Completed(claims["ok2"]),
    ]
    reply = store.exchange(Q, "w1", outcomes, 0, 0)
    ok, stale = ResultCode.OK, ResultCode.STALE
    assert reply.codes == (ok, ok, ResultCode.DEAD, ok, ok, ok, ResultCode.CANCELLED, stale, ok)
    assert reply.claimed == Claims(ResultCode.OK)
    assert listed(store, State.PENDING) == ["back", "behind"]
    assert listed(store, State.DELAYED) == ["later", "failed"]
    assert sorted(listed(store, State.DEAD)) == ["bad", "spent"]
    assert nonzero(store) == {
        "enqueued": 10,
        "completed": 3,
        "retried": 1,
        "dead": 2,
        "snoozed": 1,
        "released": 1,
        "cancelled": 1,
        "fenced": 1,
    }


def test_released_jobs_can_be_claimed_by_the_same_call(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b", "c")
    a, b = take(store, want=2)
    reply = store.exchange(Q, "w1", [Released(a), Released(b)], 3, 0)
    assert [(claim.id, claim.token) for claim in reply.claimed.claims] == [("a", 2), ("b", 2), ("c", 1)]


def test_exchange_that_wants_no_jobs_only_acknowledges(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b")
    [claim] = take(store)
    assert store.exchange(Q, "w1", [Completed(claim)], 0, 7) == Exchange((ResultCode.OK,), Claims(ResultCode.OK))
    assert state_of(store, "b") is State.PENDING


def test_exchange_without_outcomes_only_claims(store: Store) -> None:
    register_worker(store)
    put(store, "a")
    reply = store.exchange(Q, "w1", [], 5, 0)
    assert reply.codes == ()
    assert [claim.id for claim in reply.claimed.claims] == ["a"]


def test_paused_queue_or_sealed_worker_still_acknowledges(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b", "c")
    one, two = take(store, want=2)
    store.pause(Q)
    assert store.exchange(Q, "w1", [Completed(one)], 5, 1) == Exchange((ResultCode.OK,), Claims(ResultCode.PAUSED))
    store.resume(Q)
    store.seal(Q, "w1")
    assert store.exchange(Q, "w1", [Completed(two)], 5, 0) == Exchange((ResultCode.OK,), Claims(ResultCode.SEALED))
    assert listed(store, State.PENDING) == ["c"]


def test_unregistered_worker_can_neither_acknowledge_nor_claim(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b")
    [claim] = take(store)
    reply = store.exchange(Q, "nobody", [Completed(claim)], 5, 0)
    assert reply == Exchange((ResultCode.STALE,), Claims(ResultCode.UNKNOWN))


def test_wrong_held_count_still_acknowledges_and_returns_the_held_claims(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b", "c", "d")
    claims = take(store, want=3)
    reply = store.exchange(Q, "w1", [Completed(claims[0])], 5, 0)
    assert reply.codes == (ResultCode.OK,)
    assert reply.claimed.code is ResultCode.HELD
    assert {(claim.id, claim.token) for claim in reply.claimed.claims} == {("b", 1), ("c", 1)}
    assert state_of(store, "d") is State.PENDING


def test_resent_exchange_changes_nothing_and_returns_the_earlier_claims(store: Store) -> None:
    register_worker(store)
    put(store, "a", "b", "c", "d", "e", "f", "g")
    outcomes = [make(claim) for make, claim in zip(OUTCOMES.values(), take(store, want=5), strict=True)]
    first = store.exchange(Q, "w1", outcomes, 1, 0)
    assert first.codes == (ResultCode.OK,) * 5
    before = snapshot(store)
    second = store.exchange(Q, "w1", outcomes, 1, 0, again=True)
    assert second.codes == (ResultCode.SETTLED,) * 5
    assert second.claimed.code is ResultCode.HELD
    assert [claim[1:3] for claim in second.claimed.claims] == [claim[1:3] for claim in first.claimed.claims]
    assert snapshot(store) == before
    assert totals(store)["fenced"] == 0


def test_exchange_accepts_more_outcomes_than_fit_one_store_call(store: Store) -> None:
    register_worker(store)
    ids = [f"a{n}" for n in range(1200)]
    for start in range(0, 1200, 480):
        put(store, *ids[start : start + 480])
    claims = take(store, want=480)
    claims += store.claim(Q, "w1", 480, len(claims)).claims
    done = claims[:700]
    kinds = [OUTCOMES[name] for name in ("complete", "retry", "release")]
    outcomes = [kinds[n % 3](claim) for n, claim in enumerate(done)]
    reply = store.exchange(Q, "w1", outcomes, 10, len(claims) - 700)
    assert reply.codes == (ResultCode.OK,) * 700
    assert [claim.id for claim in reply.claimed.claims] == [claim.id for claim in done[2::3]][:10]
    assert [claim.id for claim in reply.claimed.claims] == ids[2:30:3]
