"""Decodes workflow events."""

from collections.abc import Iterator
from typing import NamedTuple

from batchq.core.formats.workflows import POLL_LIMIT, EventEntry, WorkflowStore
from batchq.errors import StoreCorrupt


class WorkflowEvent(NamedTuple):
    """The parts of an `EventEntry`."""

    seq: int
    kind: str
    target: str
    job_id: str
    data: bytes

    @property
    def step(self) -> int:
        return int(self.job_id.rpartition(".")[2])


def decode(entry: EventEntry) -> WorkflowEvent:
    try:
        _, kind, target, job_id, data = entry.text.split(b" ", 4)
        return WorkflowEvent(entry.seq, kind.decode(), target.decode(), job_id.decode(), data)
    except ValueError:
        raise StoreCorrupt(f"Workflow event {entry.seq} is damaged. Delete it from the queue's `outbox`.") from None


def events_for(storage: WorkflowStore, queue: str, target: str) -> Iterator[list[WorkflowEvent]]:
    """Yield one workflow's events from a queue, a list for each poll, without removing them."""
    after, wanted = 0, [target.encode()]
    while True:
        poll = storage.poll(queue, after)
        entries = poll.entries
        yield [decode(entry) for entry in entries if entry.text.split(b" ", 3)[2:3] == wanted]
        if len(entries) < POLL_LIMIT and not poll.is_cut:
            return
        after = entries[-1].seq
