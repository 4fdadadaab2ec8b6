"""Overrides of limits, and requests to quiet a pool."""

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.gates import LimiterSpec
from batchq.core.storage.overrides import Override
from batchq.core.storage.store import QUIET_REQUEST_MS
from batchq.job import Completed, Released
from tests.contract.admissions import acknowledge, claim_and_admit, failed, ids, limiter_state
from tests.support.operations import Q, put, register_worker

HOURLY = LimiterSpec("api", rate=1, period_ms=3_600_000)


@pytest.fixture(autouse=True)
def worker(store):
    register_worker(store)


def pending(store):
    return [job.id for job in store.jobs(Q, State.PENDING).jobs]


def tags(store):
    [claim] = (claims := store.claim(Q, "w1", 1, 0)).claims
    acknowledge(store, Released(claim))
    return claims.overridden


def test_raising_a_limit_wakes_waiting_jobs_in_order(store):
    put(store, *"abcde")
    assert ids(claim_and_admit(store, LimiterSpec("api", limit=1))) == ["a"]
    assert store.override(Q, "api", Override(limit=3), "api") is ResultCode.OK
    assert pending(store) == ["b", "c"]
    assert ids(claim_and_admit(store, LimiterSpec("api", limit=1))) == ["b", "c"]
    assert pending(store) == []


def test_lowering_a_limit_counts_running_jobs_and_returns_woken_ones_to_their_places(store):
    gate = LimiterSpec("api", limit=3)
    put(store, *"abcde")
    a, b, c = claim_and_admit(store, gate)
    acknowledge(store, Completed(a))
    store.override(Q, "api", Override(limit=1), "api")
    assert (pending(store), claim_and_admit(store, gate)) == (["d"], [])
    acknowledge(store, Completed(b))
    assert pending(store) == []
    acknowledge(store, Completed(c))
    assert ids(claim_and_admit(store, gate)) == ["d"]


def test_reset_restores_the_codes_values_for_waiting_jobs(store):
    put(store, *"abcd")
    store.override(Q, "api", Override(rate=1, period_ms=3_600_000), "api")
    assert ids(claim_and_admit(store, LimiterSpec("api", limit=3))) == ["a"]
    assert store.override(Q, "api", None) is ResultCode.OK
    assert pending(store) == ["b", "c"]
    state = limiter_state(store, "api")
    assert (*state[6:], state.override) == (3, 0, 0, None)
    assert store.override(Q, "api", None) is ResultCode.UNKNOWN


def test_timed_override_ends_on_time_and_leaves_nothing(store, clock):
    put(store, *"abc")
    store.override(Q, "api", Override(limit=1), "api", for_ms=20_000)
    [a] = claim_and_admit(store, LimiterSpec("api"))
    assert limiter_state(store, "api").override.until_ms == pytest.approx(store.now_ms() + 20_000, abs=1)
    clock.advance(19_000)
    assert store.promote(Q).next_in_ms == pytest.approx(1000, abs=2)
    assert pending(store) == []
    clock.advance(1001)
    # A claim alone finds them, so this does not depend on a master.
    others = claim_and_admit(store, LimiterSpec("api"))
    assert ids(others) == ["b", "c"]
    for claim in (a, *others):
        acknowledge(store, Completed(claim))
    store.promote(Q)
    assert store.gates(Q) == []
    assert not {name for name in clock.stored(store) if "override" in name}
    put(store, "d")
    assert tags(store) == set()


def test_new_override_replaces_the_end_of_the_old_one(store, clock):
    store.override(Q, "api", Override(limit=1), "api", for_ms=1000)
    store.override(Q, "api", Override(limit=2), "api")
    clock.advance(2000)
    store.promote(Q)
    assert limiter_state(store, "api").override == Override(limit=2)


def test_override_of_one_value_keeps_the_other_and_the_circuit(store):
    gate = LimiterSpec("api", limit=2, rate=1, period_ms=3_600_000, threshold=1, reset_ms=60_000)
    put(store, *"abcd")
    store.override(Q, "api", Override(rate=100, period_ms=1000), "api")
    a, _ = claim_and_admit(store, gate)
    acknowledge(store, failed(a))
    for override in (Override(limit=50, rate=100, period_ms=1000), None):
        store.override(Q, "api", override, "api")
        assert (limiter_state(store, "api").phase, pending(store)) == ("open", [])
        assert store.gates(Q, closed=False) == store.gates(Q)


def test_idle_override_is_listed_with_the_codes_latest_values(store, clock):
    for limit in (8, 7):
        assert store.override(Q, "api", Override(limit=limit, code_limit=1), "api") is ResultCode.UNKNOWN
    assert store.queues() == [Q]
    [state] = store.gates(Q)
    assert (*state, state.override) == ("api", 0, 0, "closed", 0, 0, 7, 0, 0, Override(limit=7, code_limit=1))
    assert store.gates(Q, closed=False) == []
    put(store, "a")
    acknowledge(store, Completed(*claim_and_admit(store, HOURLY)))
    [state] = store.gates(Q)
    assert (*state[6:], state.override) == (7, 1, 3_600_000, Override(limit=7, code_rate=1, code_period_ms=3_600_000))


def test_admissions_under_an_overridden_rate_are_deleted_after_their_window(store, clock):
    store.override(Q, "api", Override(rate=5, period_ms=1000), "api")
    put(store, "a")
    acknowledge(store, Completed(*claim_and_admit(store, LimiterSpec("api"))))
    clock.advance(2000)
    store.promote(Q)
    assert clock.limiter_entries(store, Q) == 0


def test_claims_return_tags_whose_number_does_not_grow_with_the_keys(store):
    put(store, "a")
    for n in range(30):
        store.override(Q, f"api:{n}", Override(rate=5, period_ms=1000), "api")
    store.override(Q, f"queue {Q}", Override(limit=5), f"queue {Q}")
    assert tags(store) == {"rate api", f"all queue {Q}", f"limit queue {Q}"}
    store.override(Q, f"queue {Q}", None)
    for n in range(29):
        store.override(Q, f"api:{n}", None)
    assert tags(store) == {"rate api"}
    store.override(Q, "api:29", Override(limit=5), "api")
    assert tags(store) == {"limit api"}


def test_overrides_change_on_a_full_store(store, clock):
    put(store, *"abc")
    claim_and_admit(store, HOURLY)
    clock.set_full(True)
    store.override(Q, "api", Override(rate=2, period_ms=3_600_000), "api", for_ms=60_000)
    assert ids(claim_and_admit(store, HOURLY)) == ["b"]
    assert store.override(Q, "api", None) is ResultCode.OK


def test_master_reads_the_newest_request_to_be_quiet(store):
    assert store.quiet_request("m1") is None
    store.request_quiet("m1", quiet=False)
    first = store.quiet_request("m1")
    store.request_quiet("m1", quiet=True)
    second = store.quiet_request("m1")
    assert (first.quiet, second.quiet, store.quiet_request("m2")) == (False, True, None)
    assert first.at_ms < second.at_ms < first.at_ms + QUIET_REQUEST_MS


def test_override_of_the_limit_alone_keeps_the_rate_of_the_code(store):
    store.override(Q, "api", Override(limit=5), "api")
    put(store, *"ab")
    assert ids(claim_and_admit(store, HOURLY)) == ["a"]
