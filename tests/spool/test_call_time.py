"""A delay counts from the call, also if the call has to wait for the write lock."""

from batchq.core.clock import ManualClock
from batchq.job import NewJob, pack_row
from batchq.stores.memory import MemoryStore


def test_due_time_is_exactly_one_delay_after_the_enqueue_time(monkeypatch):
    clock = ManualClock()
    store = MemoryStore(clock=clock)
    monkeypatch.setattr(store._database, "check_room", lambda: clock.advance(4))
    store.enqueue("mail", [NewJob("a", pack_row("send"), delay_ms=1500)])
    job = store.get("mail", "a")
    assert job.since_ms - job.enqueued_ms == 1500
