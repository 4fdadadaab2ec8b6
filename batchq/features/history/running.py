"""The attempt that is running: its start from its master's report, and its log from the job's checkpoint record."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from batchq.core.formats.checkpoint import parse_logs
from batchq.core.formats.states import State
from batchq.core.reporting.places import Place
from batchq.core.storage.store import Store
from batchq.job import Job
from batchq.stores.lists import SharedLists


class Running(NamedTuple):
    #: By the worker's clock. None until the master has reported the start, which it does every five seconds.
    started_ms: int | None
    running_ms: int | None
    logs: tuple[str, ...]
    place: Place | None = None

    def as_dict(self) -> dict[str, Any]:
        return self._asdict() | {"place": self.place.as_dict() if self.place else None}


def running_attempt(store: Store, job: Job) -> Running | None:
    """Return None unless the job is active."""
    if job.state is not State.ACTIVE:
        return None
    [record] = store.checkpoints(job.queue, [job.id])
    logs = parse_logs(record, job.enqueued_ms, job.attempts)
    if (reported := _reported(store, job)) is None:
        return Running(None, None, logs)
    at_ms, running_ms, place = reported
    return Running(at_ms - running_ms, running_ms + max(0, store.now_ms() - at_ms), logs, place)


def _reported(store: Store, job: Job) -> tuple[int, int, Place | None] | None:
    """Return the time of the report that has the job, how long it had run by then, and where it was."""
    for master in SharedLists(store).masters or ():
        # A report can be damaged.
        with suppress(LookupError, TypeError, ValueError):
            for call in _calls_of_worker(master, job.worker):
                is_same = (call["job"], call["token"]) == (job.id, job.attempts)
                if call["queue"] != job.queue:
                    continue
                # A batch handler's call is named after its first job, and covers all that its worker holds.
                if is_same or (call["batch"] and _is_active(store, job, call)):
                    return int(master["at_ms"]), int(call["running_ms"]), Place.of(call)
    return None


def _calls_of_worker(master: dict[str, Any], worker_id: str) -> Iterator[dict[str, Any]]:
    for worker in master["workers"]:
        if worker["id"] == worker_id:
            yield from worker["calls"]


def _is_active(store: Store, job: Job, call: dict[str, Any]) -> bool:
    """Return whether a reported call is still running."""
    first = store.get(job.queue, call["job"])
    return first is not None and first.state is State.ACTIVE and first.attempts == call["token"]
