"""Finds the webhook deliveries under a circuit, and sends deliveries again.

`App.close_circuit` needs this without `batchq.webhooks`, which alone knows how deliveries are addressed.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from batchq.client import changes
from batchq.client.scan import Scan
from batchq.core.formats.states import State
from batchq.core.handlers.limits import limiters_for
from batchq.core.handlers.registry import Registry
from batchq.core.reporting.selection import Selection
from batchq.core.storage.chunks import chunked
from batchq.core.storage.store import Store
from batchq.job import Job

# -- circuits


def belongs_to(circuit: str, handler: str) -> bool:
    """Return whether the circuit is one of the handler's own."""
    return circuit.startswith((f"{handler}:", f"{handler}/"))


def delivery_handlers(registry: Registry, circuit: str) -> list[str]:
    """Return the delivery handlers that may have this circuit."""
    return [handler for handler in registry.deliveries if belongs_to(circuit, handler)]


def deliveries_under(
    store: Store, registry: Registry, queue: str, circuit: str, state: State, selection: Selection
) -> Iterator[Job]:
    """Yield the selected deliveries that this circuit covers."""
    for handler in delivery_handlers(registry, circuit):
        # A search rules out most jobs without decoding them.
        wanted = replace(selection, job=handler, search=registry.deliveries[handler].text_under(circuit))
        jobs = Scan(store, [queue], [state], wanted).decoded()
        yield from (job for job in jobs if circuit in circuits_of(registry, job.job, job.args, job.kwargs))


def circuits_of(registry: Registry, handler: str, args: Sequence[Any], kwargs: dict[str, Any]) -> set[str]:
    try:
        return {one.name for one in limiters_for(registry.get(handler).limits, handler, "", args, kwargs)}
    except Exception:  # noqa: BLE001 - a delivery whose arguments do not fit the key function is under no circuit
        return set()


# -- sending again


def resend(store: Store, queue: str, jobs: Iterable[Job], *, closing: Registry | None = None) -> int:
    """Return the number of deliveries that were requeued, made due, or released from a circuit.

    Every way of sending deliveries again ends here, and differs only in the jobs that it selects.
    Circuits are closed only with `closing`, the registry that names them. A delivery that is scheduled keeps its time.
    """
    ended: dict[State, list[tuple[int, int, str]]] = {State.DEAD: [], State.COMPLETED: []}
    has_failed: dict[str, bool] = {}
    circuits: set[str] = set()
    for job in jobs:
        if closing is not None:
            circuits |= circuits_of(closing, job.job, job.args, job.kwargs)
        if job.state is State.DELAYED:
            has_failed[job.id] = bool(job.errors)
        elif job.state in ended:
            ended[job.state].append((job.enqueued_ms, job.since_ms, job.id))
    released = _close(store, queue, circuits, list(has_failed)) if circuits else set()
    count = len(released)
    for state, found in ended.items():
        # Jobs that were enqueued in one millisecond keep the order in which they ended.
        oldest_first = [job_id for _, _, job_id in sorted(found)]
        count += changes.changed(changes.apply_to_ids("requeue", store, queue, state, oldest_first))
    retries = [job_id for job_id, is_retry in has_failed.items() if is_retry and job_id not in released]
    return count + changes.changed(changes.apply_to_ids("run", store, queue, State.DELAYED, retries))


def _close(store: Store, queue: str, circuits: set[str], delayed: Sequence[str]) -> set[str]:
    """Close the circuits, and return the ids of those delayed jobs that they held back."""
    opened = {limiter.name for limiter in store.gates(queue, closed=False, names=circuits)}
    held: set[str] = set()
    for chunk in chunked(delayed, len):
        held |= {job_id for job_id, name in store.monitor().limiters_of(queue, chunk).items() if name in opened}
    for circuit in circuits:
        store.mend(queue, circuit)
    return held
