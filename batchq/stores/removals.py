"""Cancels and purges jobs, and records in the history who removed them.

The record is written after the change, in a call of its own, so it is missing if that call fails. batchq's own
clean-up calls the store directly, and leaves no record.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from batchq import context
from batchq.core.formats.states import ResultCode, State
from batchq.core.jobs.attempt import Prepared
from batchq.core.reporting import history
from batchq.core.reporting.actor import current_actor
from batchq.core.reporting.excerpts import shorten_text
from batchq.core.reporting.history import Removal
from batchq.core.reporting.selection import Outline
from batchq.core.storage.chunks import chunked
from batchq.core.storage.store import Store
from batchq.core.util.text import utf8
from batchq.errors import InternalError, StoreCorrupt, StoreError
from batchq.job import Job

#: The most jobs that one call examines and records, so that removing millions takes no longer.
MAX_RECORDED = 1000
#: The same for jobs that expire together. A master does this between its other tasks, and they stay as dead jobs.
MAX_EXPIRED = 100
#: The arguments of a larger job are not read.
MAX_READ_BYTES = 64 << 10

#: The strictest first.
_LEVELS = ("off", "minimal", "full")
#: A pool's handlers, by their level.
_Report = dict[str, list[str]]
_OUTCOMES = {ResultCode.CANCELLED: "cancelled", ResultCode.MARKED: "cancel_requested"}


def _actor() -> str:
    job = context.job_here()
    return current_actor() if job is None else f"job {job.id} ({job.name})"


def cancel(store: Store, queue: str, ids: Sequence[str], *, by: str = "", part_of: str = "") -> list[ResultCode]:
    """Like `Store.cancel`. `by` replaces the caller's name, and `part_of` names what was cancelled as a whole."""
    removals = _Removals(store, queue, State.PENDING, ids, with_arguments=True)
    codes = store.cancel(queue, ids)
    removals.record(_outcomes(ids, dict(enumerate(codes))), by or _actor(), part_of)
    return codes


def cancel_in_slices(store: Store, queue: str, ids: Sequence[str], *, by: str) -> Iterator[None]:
    removals = _Removals(store, queue, State.PENDING, ids, with_arguments=True)
    codes: dict[int, ResultCode] = {}
    for part in store.cancel_in_slices(queue, ids):
        codes |= part
        yield
    removals.record(_outcomes(ids, codes), by)


def _outcomes(ids: Sequence[str], codes: Mapping[int, ResultCode]) -> dict[str, str]:
    return {ids[position]: _OUTCOMES[code] for position, code in codes.items() if code in _OUTCOMES}


def purge(store: Store, queue: str, state: State, ids: Sequence[str], *, by: str = "") -> int:
    """Like `Store.purge`. A purge may be meant to erase data, so only ids, handlers and times are recorded."""
    removals = _Removals(store, queue, state, ids, with_arguments=False)
    purged = store.purge_ids(queue, state, ids)
    removals.record(dict.fromkeys(purged, "purged"), by or _actor())
    return len(purged)


def record_expiry(store: Store, queue: str, ids: Sequence[str]) -> None:
    """Record jobs that have died while they waited. The dead jobs still have their arguments."""
    with suppress(StoreError, InternalError):
        removals = _Removals(store, queue, State.DEAD, ids[:MAX_EXPIRED], with_arguments=False)
        removals.record(dict.fromkeys(ids, "dead"), "its deadline")


def record_superseded(store: Store, job: Prepared) -> None:
    """Record a claimed job that was deleted before it started."""
    if (level := store.history_level(job.handler)) == "off":
        return
    [row] = history.stored_rows([job.claim.row], with_arguments=level == "full")
    fields = {"outcome": "superseded", "details": {"by": "a newer debounced call"}}
    save(store, job.claim.queue, [Removal(job.claim.id, job.handler, row, fields)])


def save(store: Store, queue: str, removals: Sequence[Removal], *, has_more: bool = False) -> None:
    """Add removals to the history. `has_more` says that others took place and are not recorded."""
    by_handler: defaultdict[str, list[Removal]] = defaultdict(list)
    for removal in removals:
        by_handler[removal.handler].append(removal)
    if not by_handler and not has_more:
        return
    # The jobs are gone, and the caller must learn that even if this fails.
    with suppress(StoreError, InternalError):
        now_ms = store.estimate_now_ms(queue)
        chunks = [
            history.pack_removals(some[start : start + history.MAX_RUNS], now_ms)
            for some in by_handler.values()
            for start in range(0, len(some), history.MAX_RUNS)
        ]
        store.monitor().add_removals(queue, chunks, gap_ms=now_ms if has_more else None)


def _reported_level(handler: str, report: _Report) -> str:
    return next((level for level in _LEVELS if handler in report.get(level, ())), "minimal")


def _level(store: Store, handler: str, reports: Sequence[_Report]) -> str:
    """Return a handler's strictest `history`, among this process and the pools.

    A pool's level may come from its command line, so the result is "full" only if the pools say so.
    """
    reported = [_reported_level(handler, report) for report in reports]
    return min(store.history_level(handler), *(reported or ["minimal"]), key=_LEVELS.index)


class _Removals:
    """Reads the first of some jobs while they still exist."""

    def __init__(self, store: Store, queue: str, state: State, ids: Sequence[str], *, with_arguments: bool) -> None:
        self._store, self._queue, self._state = store, queue, state
        self._outlines: dict[str, Outline] = {}
        self._jobs: dict[str, Job] = {}
        monitor, first = store.monitor(), list(dict.fromkeys(ids[:MAX_RECORDED]))
        # Removing a damaged job is the remedy for it.
        with suppress(StoreCorrupt, InternalError):
            for chunk in chunked(first, len):
                self._outlines |= {one.id: one for one in monitor.outlines_of(queue, state, chunk)}
            if not with_arguments:
                return
            full = [one for one in self._outlines.values() if store.history_level(one.job) == "full"]
            for small in chunked((one for one in full if one.size <= MAX_READ_BYTES), lambda one: one.size):
                self._jobs |= {job.id: job for job in monitor.read(queue, [one.id for one in small])}

    def record(self, outcomes: Mapping[str, str], by: str, part_of: str = "") -> None:
        details: dict[str, Any] = {"by": shorten_text(utf8(by), 300)} | ({"part_of": part_of} if part_of else {})
        details |= {"jobs": len(outcomes)} if len(outcomes) > 1 else {}
        known = [one for one in self._outlines.values() if one.id in outcomes]
        # Only a pool expires jobs, and it knows its own level.
        reports = [] if "dead" in outcomes.values() else self._reports(known)
        levels = {name: _level(self._store, name, reports) for name in {one.job for one in known}}
        self._jobs = {job_id: job for job_id, job in self._jobs.items() if levels.get(job.job) == "full"}
        removals = [self._removal(one, outcomes[one.id], details) for one in known if levels[one.job] != "off"]
        has_more = len(known) < len(outcomes) and bool(removals or self._store.history_level("") != "off")
        save(self._store, self._queue, removals, has_more=has_more)

    def _reports(self, jobs: Sequence[Outline]) -> list[_Report]:
        """Return the levels of the pools that serve the queue. In a cluster, they may be on a node that is down."""
        if any(self._store.history_level(one.job) != "off" for one in jobs):
            with suppress(StoreError, InternalError):
                serving = [pool for pool in self._store.masters() if self._queue in pool.get("queues", ())]
                return [pool.get("history") or {} for pool in serving]
        return []

    def _removal(self, one: Outline, outcome: str, details: dict[str, Any]) -> Removal:
        fields: dict[str, Any] = {"outcome": outcome, "details": details}
        if outcome == "dead":
            fields |= {"error_kind": one.kind, "error": one.error}
        elif outcome == "purged":
            fields["details"] = details | {"state": self._state.value}
        job = self._jobs.get(one.id)
        return Removal(one.id, one.job, history.short_row(one.enqueued_ms, {} if job is None else _fields(job)), fields)


def _fields(job: Job) -> dict[str, Any]:
    names = ("group", "sequence", "args", "kwargs", "metadata", "typed", "_names")
    return {name: getattr(job, name) for name in names}
