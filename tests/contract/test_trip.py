"""trip: a gate is opened by hand."""

from __future__ import annotations

from batchq.core.gates import Gate
from batchq.core.states import State
from batchq.core.store import Store
from tests.contract.admissions import gate, ids, passing
from tests.support.operations import Q, put, read, register_worker
from tests.support.stores import Backend

HOST = Gate("host")


def test_nobody_passes_until_its_time_is_over(store: Store, clock: Backend) -> None:
    """Then one as a probe. No attempt is spent meanwhile."""
    register_worker(store)
    put(store, "a", "b")
    store.trip(Q, "host", 60_000)
    found = gate(store, "host")
    assert found is not None
    assert (found.phase, 58_000 < found.until_ms - store.now_ms() <= 60_000) == ("open", True)
    assert passing(store, HOST) == []
    assert {read(store, id).state for id in "ab"} == {State.DELAYED}
    clock.advance(62_000)
    store.promote(Q)
    assert ids(passing(store, HOST)) == ["a"]
    assert read(store, "b").attempt == 0


def test_open_ones_can_be_asked_for_alone(store: Store) -> None:
    """What is looked at again and again reads nothing of the thousands that are closed."""
    register_worker(store)
    put(store, "a")
    assert ids(passing(store, Gate("busy", limit=1))) == ["a"]
    store.trip(Q, "host", 60_000)
    assert [one.name for one in store.gates(Q)] == ["busy", "host"]
    assert [one.name for one in store.gates(Q, closed=False)] == ["host"]
