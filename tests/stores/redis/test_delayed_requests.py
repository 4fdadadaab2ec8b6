"""Scripts that Redis runs long after they were sent: blocking claims, confirmations and duplicates of commands."""

import pytest

from batchq.core.formats.states import State
from batchq.core.formats.workflows import RecordVersion, WorkflowChange
from batchq.core.storage.overrides import Override
from batchq.stores.redis import codec
from tests.support.operations import LEASE_MS, Q, listed, put, register_worker


def blocking_claim(store, min_lease_ms):
    """Run the script that follows the BLPOP, and return its reply."""
    [reply] = store._redis.run(
        store._redis.script_call("claim", Q, [*codec.claim_args("w1", 1, 0), min_lease_ms], "w1")
    )
    return reply


def test_blocking_claim_on_an_idle_queue_gets_nothing(store):
    register_worker(store)
    assert blocking_claim(store, 1) == [b"ok", 0]


def test_blocking_claim_leaves_the_job_to_others_if_the_lease_was_not_renewed(store):
    register_worker(store)
    put(store, "a")
    assert blocking_claim(store, 2 * LEASE_MS) == [b"asleep", 0]
    assert listed(store, State.PENDING) == ["a"]


def test_version_of_a_workflow_that_has_been_replaced_is_not_confirmed_or_restored(store):
    records = store.workflows()
    records.commit(Q, [("w", WorkflowChange(b"", b"2", {}))])
    old, current = (RecordVersion(Q, "w", version) for version in (b"1", b"2"))
    assert records._unconfirmed([current, old]) == {old}
    assert records.read(Q, [("w", ["v"])]) == [[b"2"]]


@pytest.mark.parametrize(
    ("command", "undo", "is_in_force"),
    [
        (lambda store: store.pause(Q), lambda store: store.resume(Q), lambda store: store.stats(Q).paused),
        (
            lambda store: store.trip(Q, "api", 3_600_000),
            lambda store: store.mend(Q, "api"),
            lambda store: any(gate.until_ms > store.now_ms() for gate in store.gates(Q)),
        ),
        (
            lambda store: store.override(Q, "api", Override(limit=3), "api"),
            lambda store: store.override(Q, "api", None),
            lambda store: any(gate.override for gate in store.gates(Q)),
        ),
    ],
    ids=["pause", "trip", "override"],
)
def test_duplicate_of_a_command_does_not_undo_a_newer_one(store, monkeypatch, command, undo, is_in_force):
    sent, run = [], store._redis.run_script
    with monkeypatch.context() as patch:
        patch.setattr(store._redis, "run_script", lambda *args: sent.append(args) or run(*args))
        command(store)
    assert is_in_force(store)
    undo(store)
    assert run(*sent[-1]) == b"late"
    assert not is_in_force(store)
