"""The states of a job, the result codes of store operations, and a queue's totals."""

from enum import StrEnum


class State(StrEnum):
    """The state of a job. Cancelled jobs are counted and deleted, so they have no state."""

    PENDING = "pending"
    DELAYED = "delayed"
    ACTIVE = "active"
    COMPLETED = "completed"
    DEAD = "dead"
    CANCELLED = "cancelled"


class ResultCode(StrEnum):
    """The result code of a store operation. Expected refusals are returned as codes instead of raised."""

    OK = "ok"
    KNOWN = "known"
    """enqueue: the id exists or is still remembered, or the job's unique key is taken."""
    AGAIN = "again"
    """enqueue: a call with this idempotency key was executed before. Nothing was written."""
    STALE = "stale"
    """The claim is not the newest, or belongs to another worker. Counted as fenced."""
    SETTLED = "settled"
    """Like STALE, for a resent call whose first try may have succeeded. Not counted."""
    DEAD = "dead"
    """The job had no attempt left, so it is dead instead of delayed."""
    DEAD_BEHIND_CIRCUIT = "dead_behind_circuit"
    """Like DEAD, for a failure as a circuit's probe or while the circuit was open."""
    CANCELLED = "cancelled"
    """The job was deleted, because it was waiting or its cancellation had been requested."""
    SUPERSEDED = "superseded"
    """A newer debounced call does this job's work. An unfinished job was deleted, and counts as cancelled."""
    MARKED = "marked"
    """cancel: the job is active, so its cancellation has been requested."""
    FINISHED = "finished"
    """cancel: the job has already ended."""
    REFUSED = "refused"
    """The job's state does not allow the operation."""
    DUPLICATE = "duplicate"
    """requeue: another job holds this job's unique key."""
    UNKNOWN = "unknown"
    """The queue has no such job, batch or worker."""
    SEALED = "sealed"
    """The worker has been declared gone, and must register under a new id."""
    PAUSED = "paused"
    """claim: the queue is paused."""
    HELD = "held"
    """claim: the worker holds a different number of jobs than it believes. They are listed."""
    PARKED = "parked"
    """The job waits for a limiter."""
    RENEWED = "renewed"
    """seal: the lease has been renewed since the caller read it."""


#: The counters that a queue keeps from its creation. `unaccounted` shows how they add up.
TOTALS: tuple[str, ...] = (
    "enqueued",
    "requeued",
    "completed",
    "dead",
    "cancelled",
    "purged",
    "dropped",
    "retried",
    "snoozed",
    "released",
    "promoted",
    "reaped",
    "crashed",
    "timed_out",
    "lost",
    "fenced",
    "forwarded",
)

#: The states that can be listed and counted.
COUNTED: tuple[State, ...] = (State.PENDING, State.DELAYED, State.ACTIVE, State.COMPLETED, State.DEAD)


def unaccounted(counts: dict[str, int], totals: dict[str, int]) -> int:
    """Return the number of jobs that are neither unfinished nor counted as ended. This is 0 at every instant."""
    added = totals["enqueued"] + totals["requeued"]
    unfinished = counts["pending"] + counts["delayed"] + counts["active"]
    ended = sum(totals[name] for name in ("completed", "dead", "cancelled", "purged", "dropped"))
    return added - unfinished - ended
