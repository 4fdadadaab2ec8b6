"""Circuit breakers, opened and closed by job outcomes or by an operator."""

import pytest

from batchq.core.formats.record import with_policy
from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.gates import LimiterSpec
from batchq.core.storage.store import Store
from batchq.job import Buried, Completed, Released, pack_row
from tests.contract.admissions import acknowledge, claim_and_admit, failed, ids, limiter_state
from tests.support.operations import Q, a_job, an_error, put, read, register_worker
from tests.support.stores import Backend

HOST = LimiterSpec("host")


def test_circuit_opens_after_failures_and_closes_after_a_successful_probe(store: Store, clock: Backend) -> None:
    register_worker(store)
    host = LimiterSpec("host", threshold=3, reset_ms=30_000, probes_use_attempts=True)
    put(store, *"abcdef")
    running = claim_and_admit(store, host, want=5)
    for claim in running[:3]:
        assert acknowledge(store, failed(claim)) is ResultCode.OK
    assert [read(store, id).attempt for id in "abc"] == [1, 1, 1]
    found = limiter_state(store, "host")
    assert found is not None
    assert (found.phase, found.busy) == ("open", 2)
    # d was running when the circuit opened. Its failure counts like any other.
    assert acknowledge(store, failed(running[3], max_attempts=1)) is ResultCode.DEAD_BEHIND_CIRCUIT
    assert acknowledge(store, Completed(running[4])) is ResultCode.OK
    # f never ran, and waits without using an attempt.
    assert claim_and_admit(store, host) == []
    assert read(store, "f").attempt == 0
    clock.advance(32_000)
    store.promote(Q)
    [probe] = claim_and_admit(store, host)
    found = limiter_state(store, "host")
    assert found is not None
    assert found.phase == "probing"
    assert acknowledge(store, failed(probe)) is ResultCode.OK
    job = read(store, "f")
    assert (job.attempt, job.since_ms - store.now_ms(), len(job.errors)) == (1, 60_000, 1)
    found = limiter_state(store, "host")
    assert found is not None
    assert found.phase == "open"
    clock.advance(60_000)
    store.promote(Q)
    [other] = claim_and_admit(store, host)
    assert other.id == "a"
    assert acknowledge(store, Completed(other)) is ResultCode.OK
    assert ids(claim_and_admit(store, host)) == ["b", "c", "f"]


def test_failure_behind_an_open_circuit_uses_no_attempt_and_waits_for_its_backoff(store, clock):
    register_worker(store)
    host = LimiterSpec("host", threshold=1, reset_ms=1000)
    put(store, *"ab")
    a, b = claim_and_admit(store, host)
    assert acknowledge(store, failed(a, max_attempts=1)) is ResultCode.DEAD
    for errors in (1, 2, 3):
        assert acknowledge(store, failed(b, max_attempts=1)) is ResultCode.OK
        job = read(store, "b")
        assert (job.attempt, job.since_ms - store.now_ms(), len(job.errors)) == (0, 60_000, errors)
        clock.advance(60_000)
        [b] = claim_and_admit(store, host)
        assert (b.attempt, limiter_state(store, "host").phase) == (1, "probing")


def test_probe_uses_an_attempt_only_while_it_holds_back_its_sequence(store, clock):
    register_worker(store)
    host = LimiterSpec("host", threshold=1, reset_ms=1000)
    store.trip(Q, "host", 1000)
    put(store, in_sequence("a", "s"), in_sequence("other", "t")._replace(delay_ms=10**7))
    clock.advance(1000)
    assert acknowledge(store, failed(*claim_and_admit(store, host), max_attempts=1)) is ResultCode.OK
    put(store, in_sequence("b", "s"))
    clock.advance(60_000)
    assert acknowledge(store, failed(*claim_and_admit(store, host), max_attempts=1)) is ResultCode.DEAD_BEHIND_CIRCUIT


def test_probe_without_a_sequence_uses_no_attempt_beside_jobs_that_have_one(store, clock):
    register_worker(store)
    store.trip(Q, "host", 1000)
    put(store, "a", in_sequence("other", "t")._replace(delay_ms=10**7))
    clock.advance(1000)
    [probe] = claim_and_admit(store, LimiterSpec("host", threshold=1, reset_ms=1000))
    assert acknowledge(store, failed(probe, max_attempts=1)) is ResultCode.OK


def in_sequence(job_id, name):
    return a_job(job_id, row=with_policy(pack_row("send"), {"sequence": name}))


def open_ms(store):
    return limiter_state(store, "host").until_ms - store.now_ms()


@pytest.mark.parametrize(
    ("reset_s", "times_s"), [(1, [1, 2, 4, 8, 16, 32, 32]), (30_000, [30_000, 60_000, 86_400, 86_400])]
)
def test_each_failed_probe_doubles_the_open_time_until_one_succeeds(store, clock, reset_s, times_s):
    register_worker(store)
    host = LimiterSpec("host", threshold=1, reset_ms=reset_s * 1000)
    put(store, "a")
    for time_s in times_s:
        acknowledge(store, failed(*claim_and_admit(store, host))._replace(delay_ms=0))
        assert open_ms(store) == time_s * 1000
        clock.advance(time_s * 1000)
    acknowledge(store, Completed(*claim_and_admit(store, host)))
    put(store, "b")
    acknowledge(store, failed(*claim_and_admit(store, host)))
    assert open_ms(store) == reset_s * 1000


def test_failure_can_open_the_circuit_at_once_and_never_shortens_its_open_time(store, clock):
    register_worker(store)
    host = LimiterSpec("host", threshold=5, reset_ms=1000)
    put(store, *"abc")
    claims = claim_and_admit(store, LimiterSpec("other", threshold=5, reset_ms=1000), host)
    for claim, asked_ms, expected_ms in zip(claims, (500, 9000, 700), (500, 9000, 9000), strict=True):
        acknowledge(store, failed(claim)._replace(open_ms=(0, asked_ms)))
        assert (open_ms(store), limiter_state(store, "other").phase) == (expected_ms, "closed")
    clock.advance(60_000)
    acknowledge(store, failed(*claim_and_admit(store, host))._replace(open_ms=(600_000,)))
    assert open_ms(store) == 600_000


def test_unrelated_failure_neither_opens_nor_closes_the_circuit(store, clock):
    register_worker(store)
    host = LimiterSpec("host", threshold=2, reset_ms=1000)
    put(store, *"abcde")
    a, b, c = claim_and_admit(store, host, want=3)
    acknowledge(store, failed(a))
    acknowledge(store, failed(b)._replace(unrelated=(0,)))
    assert limiter_state(store, "host")[3:5] == ("closed", 1)
    acknowledge(store, failed(c))
    clock.advance(1000)
    acknowledge(store, failed(*claim_and_admit(store, host))._replace(unrelated=(0,)))
    assert (limiter_state(store, "host")[3:5], read(store, "d").attempt) == (("open", 0), 1)
    assert ids(claim_and_admit(store, host)) == ["e"]


def test_only_consecutive_failures_count_towards_the_threshold(store: Store) -> None:
    """A success or a permanent error resets the count. A worker crash leaves it unchanged."""
    register_worker(store)
    host = LimiterSpec("host", threshold=2, reset_ms=30_000)
    put(store, *"abcdef")
    a, b, c, d, e, f = claim_and_admit(store, host)
    for outcome in (failed(a), Completed(b), failed(c), Buried(d, "buried", an_error("x")), failed(e)):
        assert acknowledge(store, outcome) is ResultCode.OK
    assert acknowledge(store, failed(f, cause="crashed")) is ResultCode.OK
    found = limiter_state(store, "host")
    assert found is not None
    assert (found.phase, found.failures) == ("closed", 1)


def test_released_probe_allows_another_probe(store: Store, clock: Backend) -> None:
    register_worker(store)
    host = LimiterSpec("host", threshold=1, reset_ms=1)
    put(store, *"ab")
    [a] = claim_and_admit(store, host, want=1)
    assert acknowledge(store, failed(a)) is ResultCode.OK
    clock.advance(10)
    [b] = claim_and_admit(store, host)
    found = limiter_state(store, "host")
    assert found is not None
    assert found.phase == "probing"
    assert acknowledge(store, Released(b)) is ResultCode.OK
    assert ids(claim_and_admit(store, host)) == ["b"]


def test_failure_of_a_cancelled_job_does_not_open_the_circuit(store: Store) -> None:
    register_worker(store)
    host = LimiterSpec("host", threshold=1, reset_ms=30_000)
    put(store, *"ab")
    a, b = claim_and_admit(store, host)
    assert store.cancel(Q, ["a"]) == [ResultCode.MARKED]
    assert acknowledge(store, failed(a)) is ResultCode.CANCELLED
    found = limiter_state(store, "host")
    assert found is not None
    assert (found.busy, found.phase, found.failures) == (1, "closed", 0)
    assert acknowledge(store, Completed(b)) is ResultCode.OK
    assert store.gates(Q) == []


def test_manually_opened_circuit_admits_nothing_until_its_time_ends_then_one_probe(
    store: Store, clock: Backend
) -> None:
    register_worker(store)
    put(store, "a", "b")
    store.trip(Q, "host", 60_000)
    found = limiter_state(store, "host")
    assert found is not None
    assert (found.phase, 58_000 < found.until_ms - store.now_ms() <= 60_000) == ("open", True)
    assert claim_and_admit(store, HOST) == []
    assert {read(store, id).state for id in "ab"} == {State.DELAYED}
    clock.advance(62_000)
    store.promote(Q)
    assert ids(claim_and_admit(store, HOST)) == ["a"]
    assert read(store, "b").attempt == 0


def test_listing_can_leave_out_closed_circuits(store: Store) -> None:
    register_worker(store)
    put(store, "a")
    assert ids(claim_and_admit(store, LimiterSpec("busy", limit=1))) == ["a"]
    store.trip(Q, "host", 60_000)
    assert [state.name for state in store.gates(Q)] == ["busy", "host"]
    assert [state.name for state in store.gates(Q, closed=False)] == ["host"]


def test_closing_a_circuit_manually_wakes_waiting_jobs_in_order(store: Store) -> None:
    register_worker(store)
    put(store, *"abc")
    store.trip(Q, "host", 60_000)
    assert claim_and_admit(store, HOST) == []
    store.mend(Q, "host")
    assert ids(claim_and_admit(store, HOST)) == ["a", "b", "c"]
    found = limiter_state(store, "host")
    assert found is not None
    assert (found.phase, found.busy, found.waiting) == ("closed", 3, 0)


def test_closing_an_unknown_circuit_does_nothing(store: Store) -> None:
    store.mend(Q, "nowhere")
    assert store.gates(Q) == []


def test_second_probe_does_not_start_when_an_earlier_job_is_released(store, clock):
    register_worker(store)
    host = LimiterSpec("host", threshold=1, reset_ms=1000)
    put(store, "earlier")
    [earlier] = claim_and_admit(store, host)
    store.trip(Q, "host", 1000)
    clock.advance(1000)
    put(store, "probe", "waiting")
    assert ids(claim_and_admit(store, host)) == ["probe"]
    acknowledge(store, Released(earlier))
    assert claim_and_admit(store, host) == []
