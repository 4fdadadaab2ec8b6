"""The children of `invoke`. A step enqueues a child, and a wait receives its end as a signal.

A child is in a batch without a record, like a step of a workflow. Its end therefore writes an event in its own queue,
atomically, and the forwarder delivers that event to the parent.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from batchq import log
from batchq.client.failures import JobDead
from batchq.core.formats.states import ResultCode, State
from batchq.core.formats.steps import NewSignal, child_of, child_signal, pack_entry
from batchq.core.formats.workflows import child_batch
from batchq.core.jobs.attempt import Prepared
from batchq.core.storage.store import Store
from batchq.core.util.json import orjson
from batchq.features.steps.journal import Journal, SavedStep
from batchq.features.workflows.events import events_for
from batchq.job import Job, NewJob, random_name
from batchq.stores import removals

if TYPE_CHECKING:
    from batchq.handler import Call

_warned: set[str] = set()


class ChildCall(NamedTuple):
    handler: Call[Any, Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


def new_child(parent: Prepared, child_id: str, call: ChildCall, *, is_replacement: bool = False) -> NewJob:
    """Return the job of a child.

    A lost child keeps its step keys. One that replaces a removed child gets new keys, and reuses a remembered id.
    """
    job = call.handler._reporting_job(call.args, call.kwargs, child_id, random_name() if is_replacement else "child")
    return job._replace(batch=child_batch(parent.claim.queue, parent.claim.id), given=not is_replacement)


def report_end(store: Store, parent: tuple[str, str], queue: str, child_id: str, state: str, result: bytes) -> None:
    """Send a child's end to its parent. Doing so again is harmless."""
    if state == "requeued":
        return
    data = result or b"null"
    if state != "completed":
        job = store.get(queue, child_id) if state == "dead" else None
        errors = [{**error, "trace": ""} for error in job.errors[:1]] if job else []
        reason = (job and job.reason) or state
        message = f"{reason}: {errors[0].get('error', '')}" if errors else reason
        data = orjson.dumps(
            {"classes": [["batchq", "JobDead"]], "message": message, "reason": reason, "errors": errors}
        )
    name = child_signal(queue, child_id)
    store.append_steps(*parent, NewSignal(name, "", pack_entry("signal", data, name=name, key="", state=state)))


def error_of(wait: SavedStep, handler: str) -> JobDead:
    """Return the exception for the failed wait of a child."""
    (queue, child_id), saved = child_of(wait.key.name) or ("", ""), wait.value
    return JobDead(
        Job(child_id, queue, handler, State.DEAD, 0, 0, 0, reason=saved["reason"], errors=(*saved["errors"],))
    )


def cancel_children(store: Store, signals: Iterable[str]) -> list[str]:
    """Return the signals of those that have not ended yet, because they are running or must compensate."""
    unfinished = []
    for queue, ids in _by_queue(signals).items():
        codes = zip(ids, removals.cancel(store, queue, ids), strict=True)
        unfinished += [child_signal(queue, child_id) for child_id, code in codes if code is ResultCode.MARKED]
    return unfinished


def audit_children(store: Store, parent: Prepared, journal: Journal, children: Mapping[str, ChildCall]) -> None:
    """Act on the children, given by their signals, that are dead or missing although no end is on its way.

    Those that a requeue of the parent retries run again. Otherwise the store has lost the child, which is enqueued
    again, or its end, which becomes a failure.
    """
    address = parent.claim.queue, parent.claim.id
    for queue, ids in _by_queue(children).items():
        for child_id, is_dead in _silent_children(store, address, journal.length, queue, ids).items():
            signal = child_signal(queue, child_id)
            is_retried = signal in journal.retried_children
            if not is_retried:
                why = "The store has lost this child or its end."
                log.event("warning", "child_lost", queue=address[0], job=address[1], child=child_id, why=why)
            if is_dead and is_retried:
                store.requeue(queue, [child_id])
            elif is_dead:
                report_end(store, address, queue, child_id, "dead", b"")
            else:
                with children[signal].handler._enqueueing():
                    job = new_child(parent, child_id, children[signal], is_replacement=is_retried)
                    [code] = store.enqueue(queue, [job], accepted=True).codes
                # A resent call finds the id taken too.
                if code is not ResultCode.OK and _silent_children(store, address, journal.length, queue, [child_id]):
                    report_end(store, address, queue, child_id, "missing", b"")


def _silent_children(store: Store, parent: tuple[str, str], length: int, queue: str, ids: list[str]) -> dict[str, bool]:
    """Return whether each is dead. An end moves from the job to an event to the journal, so read in that order."""
    states = zip(ids, store.workflows().are_dead(queue, ids), strict=True)
    if not (ended := {child_id: bool(is_dead) for child_id, is_dead in states if is_dead is not False}):
        return {}
    for events in events_for(store.workflows(), queue, child_batch(*parent)):
        for event in events:
            ended.pop(event.job_id, None)
    arrived = Journal(store.steps(*parent, length).entries).children
    return {child_id: is_dead for child_id, is_dead in ended.items() if child_signal(queue, child_id) not in arrived}


def _by_queue(signals: Iterable[str]) -> dict[str, list[str]]:
    by_queue = defaultdict(list)
    for queue, child_id in filter(None, map(child_of, signals)):
        by_queue[queue].append(child_id)
    return by_queue


def warn_of_limits(handler: Call[Any, Any]) -> None:
    """Call this for a handler that is used as the function of a step."""
    registry = handler._producer.registry
    has_limits = handler.queue in registry.queue_limits or (
        handler.name in registry and registry.get(handler.name).limits
    )
    if has_limits and handler.name not in _warned:
        _warned.add(handler.name)
        why = "A step calls the handler directly, so its limits do not apply. Use job.invoke to run it as a job."
        log.event("warning", "step_ignores_limits", handler=handler.name, why=why)
