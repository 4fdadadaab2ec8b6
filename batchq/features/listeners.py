"""Tells features how jobs run and end. Workers, the recovery of lost jobs and the sweep call this module."""

from collections.abc import Sequence

from batchq.core.formats.schedule import scheduled_run
from batchq.core.formats.states import ResultCode
from batchq.core.storage.store import Store
from batchq.features.schedules.outcomes import record_attempt, record_expired
from batchq.job import Claim, Outcome

#: A worker asks `has_listener` only after it has seen this field in a job, so other jobs pay nothing.
LISTENED_FIELD = "tick"


def has_listener(claim: Claim) -> bool:
    """Return whether `after_attempt` has anything to do for this job."""
    return scheduled_run(claim.row) is not None


def after_attempt(store: Store, outcome: Outcome, code: ResultCode, duration_ms: float | None = None) -> None:
    """Report an outcome that the store has answered with `code`. The duration is None if the worker died."""
    record_attempt(store, outcome, code, duration_ms)


def after_expiry(store: Store, queue: str, ids: Sequence[str]) -> None:
    """Report the jobs that have died because their deadline passed before they started."""
    record_expired(store, queue, ids)
