"""complete: active -> completed. The attempt went well."""

from __future__ import annotations

import pytest

from batchq.core.states import ResultCode, State
from batchq.core.store import Store
from batchq.job import Claim, Completed, Released
from tests.support.operations import (
    DRIFT_MS,
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    active,
    expire,
    listed,
    nonzero,
    put,
    read,
    register_worker,
    snapshot,
    state_of,
    take,
    totals,
)
from tests.support.stores import Backend


def test_completed_job_leaves_only_its_count(store: Store) -> None:
    """The row goes, the total stays."""
    register_worker(store)
    claim = active(store, "a")
    assert store.acknowledge(Q, "w1", [Completed(claim)]) == [ResultCode.OK]
    assert store.get(Q, "a") is None
    assert nonzero(store) == {"enqueued": 1, "completed": 1}
    assert not any(store.stats(Q).counts.values())


def test_no_outcomes_get_no_words(store: Store) -> None:
    """An empty batch is answered by an empty list."""
    register_worker(store)
    assert store.acknowledge(Q, "w1", []) == []


def test_kept_result_can_be_read_until_its_retention_is_over(store: Store, clock: Backend) -> None:
    """A kept job stands among the completed with its result; then it is gone without a trace but the total."""
    register_worker(store)
    claim = active(store, "a", given=False)
    result = '{"n":[1.5,null,"ü"],"big":18446744073709551615}'.encode()
    before = store.now_ms()
    assert store.acknowledge(Q, "w1", [Completed(claim, result, 600_000)]) == [ResultCode.OK]
    job = read(store, "a")
    assert (job.state, job.attempts) == (State.COMPLETED, 1)
    assert job.result == {"n": [1.5, None, "ü"], "big": 18446744073709551615}
    assert before + 600_000 <= job.since_ms <= before + 600_000 + DRIFT_MS
    clock.advance(590_000)
    expire(store)
    assert read(store, "a").result is not None
    clock.advance(20_000)
    expire(store)
    assert store.get(Q, "a") is None
    assert store.stats(Q).counts["completed"] == 0
    assert nonzero(store) == {"enqueued": 1, "completed": 1}


def test_kept_job_without_a_result_reads_none(store: Store) -> None:
    """Keeping does not need a result."""
    register_worker(store)
    assert acknowledge_one(store, Completed(active(store, "a"), b"", 600_000)) is ResultCode.OK
    assert read(store, "a").result is None
    assert acknowledge_one(store, Completed(active(store, "b"), b"null", 600_000)) is ResultCode.OK
    assert read(store, "b").result is None


def test_completed_are_listed_and_expire_by_the_end_of_their_retention(store: Store, clock: Backend) -> None:
    """Whoever was kept shorter goes first, whenever it was completed."""
    register_worker(store)
    put(store, "a", "b", "c", "d")
    a, b, c, d = take(store, want=4)
    keeps = {a: 900_000, b: 300_000, c: 600_000, d: 0}
    assert (
        store.acknowledge(Q, "w1", [Completed(claim, b"1", keep) for claim, keep in keeps.items()])
        == [ResultCode.OK] * 4
    )
    assert listed(store, State.COMPLETED) == ["b", "c", "a"]
    for left in (["c", "a"], ["a"], []):
        clock.advance(310_000)
        expire(store)
        assert listed(store, State.COMPLETED) == left


def test_cancel_mark_does_not_hinder_completion(store: Store) -> None:
    """What went well went well; the mark goes with the claim."""
    register_worker(store)
    one, two = active(store, "a"), active(store, "b")
    assert store.cancel(Q, ["a", "b"]) == [ResultCode.MARKED, ResultCode.MARKED]
    assert acknowledge_one(store, Completed(one)) is ResultCode.OK
    assert acknowledge_one(store, Completed(two, b"1", 600_000)) is ResultCode.OK
    assert read(store, "b").cancel is False
    assert store.requeue(Q, ["b"]).codes == [ResultCode.OK]
    [claim] = take(store)
    assert acknowledge_one(store, Released(claim)) is ResultCode.OK
    assert state_of(store, "b") is State.PENDING
    assert totals(store)["cancelled"] == 0


# -- the fence: all moves out of active share it ------------------------------------------------------------------


def other_worker(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """Another worker names the claim."""
    register_worker(store, "w2")
    return "w2", claim


def unregistered_worker(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """A worker without a lease names the claim."""
    return "nobody", claim


def older_token(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The same worker has claimed the job again since."""
    assert acknowledge_one(store, Released(claim)) is ResultCode.OK
    take(store)
    return "w1", claim


def newer_token(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """A token that was never minted."""
    return "w1", claim._replace(token=claim.token + 1)


def taken_over(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The worker was reaped, and another one runs the job."""
    register_worker(store, "w2")
    store.seal(Q, "w1")
    assert acknowledge_one(store, Released(claim)) is ResultCode.OK
    take(store, "w2")
    return "w1", claim


def next_life(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The job was completed, its id enqueued anew, and claimed under the same number by another worker."""
    register_worker(store, "w2")
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK
    assert active(store, "a", "w2").token == claim.token
    return "w1", claim


def gone(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The job is completed and gone."""
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK
    return "w1", claim


def delayed_again(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The attempt was retried: the job waits."""
    assert acknowledge_one(store, OUTCOMES["retry"](claim)) is ResultCode.OK
    return "w1", claim


def pending_again(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The claim was released: the job is ready."""
    assert acknowledge_one(store, Released(claim)) is ResultCode.OK
    return "w1", claim


def dead(store: Store, clock: Backend, claim: Claim) -> tuple[str, Claim]:
    """The job was buried."""
    assert acknowledge_one(store, OUTCOMES["bury"](claim)) is ResultCode.OK
    return "w1", claim


STALE = [
    other_worker,
    unregistered_worker,
    older_token,
    newer_token,
    taken_over,
    next_life,
    gone,
    delayed_again,
    pending_again,
    dead,
]


@pytest.mark.parametrize("verb", OUTCOMES)
@pytest.mark.parametrize("stale", STALE)
def test_stale_holder_changes_nothing(store: Store, clock: Backend, verb: str, stale) -> None:  # type: ignore[no-untyped-def]
    """Whoever lacks the newest claim is refused, counted, and leaves no trace; sent again, it is not counted."""
    register_worker(store)
    worker, claim = stale(store, clock, active(store, "a", priority=2))
    put(store, a_job("neighbour"), a_job("later", delay_ms=60_000))
    before, fenced = snapshot(store), totals(store)["fenced"]
    outcome = OUTCOMES[verb](claim)
    assert acknowledge_one(store, outcome, worker) is ResultCode.STALE
    assert snapshot(store) == before
    assert totals(store)["fenced"] == fenced + 1
    assert acknowledge_one(store, outcome, worker, again=True) is ResultCode.SETTLED
    assert snapshot(store) == before
    assert totals(store)["fenced"] == fenced + 1


@pytest.mark.parametrize("verb", OUTCOMES)
def test_outcome_sent_again_is_settled_once(store: Store, verb: str) -> None:
    """The answer was lost, the work done: the second sending says `settled` and changes nothing."""
    register_worker(store)
    outcome = OUTCOMES[verb](active(store, "a"))
    assert acknowledge_one(store, outcome) is ResultCode.OK
    before = snapshot(store)
    assert acknowledge_one(store, outcome, again=True) is ResultCode.SETTLED
    assert snapshot(store) == before
    assert totals(store)["fenced"] == 0


@pytest.mark.parametrize("verb", OUTCOMES)
def test_outcome_whose_first_sending_was_lost_is_done_by_the_second(store: Store, verb: str) -> None:
    """`again` only says that it may have been done; where it was not, it is done."""
    register_worker(store)
    assert acknowledge_one(store, OUTCOMES[verb](active(store, "a")), again=True) is ResultCode.OK
    assert listed(store, State.ACTIVE) == []


@pytest.mark.parametrize("verb", OUTCOMES)
def test_claim_named_twice_in_a_batch_is_settled_once(store: Store, verb: str) -> None:
    """The first of the two ends the claim; one of them is stale."""
    register_worker(store)
    outcome = OUTCOMES[verb](active(store, "a"))
    words = store.acknowledge(Q, "w1", [outcome, outcome])
    assert sorted(words) == [ResultCode.OK, ResultCode.STALE]
    assert totals(store)["fenced"] == 1


@pytest.mark.parametrize("verb", OUTCOMES)
def test_words_of_a_batch_come_in_its_order(store: Store, verb: str) -> None:
    """One refused outcome does not hinder its neighbours, and each knows its own word."""
    register_worker(store)
    put(store, *(f"a{n}" for n in range(6)))
    claims = take(store, want=6)
    store.acknowledge(Q, "w1", [Completed(claims[1]), Completed(claims[4])])
    words = store.acknowledge(Q, "w1", [OUTCOMES[verb](claim) for claim in claims])
    assert words == [ResultCode.OK, ResultCode.STALE, ResultCode.OK, ResultCode.OK, ResultCode.STALE, ResultCode.OK]
    assert listed(store, State.ACTIVE) == []
