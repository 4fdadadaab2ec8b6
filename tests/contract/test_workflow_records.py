"""The records of workflows, which change only by compare-and-set, and the polling of their events."""

from batchq.core.formats.workflows import LEFT_MS, WorkflowChange
from batchq.core.storage.store import MAX_BYTES
from tests.support.operations import Q


def test_change_to_another_version_is_refused(store):
    records = store.workflows()
    assert records.commit(Q, [("w", WorkflowChange(b"", b"1", {"f": b"first"}))]) == [True]
    assert records.commit(Q, [("w", WorkflowChange(b"", b"2", {"f": b"second"}))]) == [False]
    assert records.read(Q, [("w", ["v", "f"])]) == [[b"1", b"first"]]


def test_read_of_several_records_stops_at_a_field_that_exceeds_its_share(store):
    records = store.workflows()
    fields = {"small": b"1", "large": b"x" * MAX_BYTES}
    records.commit(Q, [(workflow_id, WorkflowChange(b"", b"1", fields)) for workflow_id in "ab"])
    assert records.read(Q, [("a", ["small", "large"]), ("b", ["large", "small"])]) == [[b"1"], []]


def test_event_is_left_to_the_master_that_polled_it_for_at_least_half_the_time(fleet):
    fleet.submit_chains(1)
    fleet.complete_ready_jobs()
    assert fleet.store.workflows().poll(Q, share=True).entries
    fleet.backend.advance(LEFT_MS // 2)
    assert not fleet.store.workflows().poll(Q, share=True).entries
