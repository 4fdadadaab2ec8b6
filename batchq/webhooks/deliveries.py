"""Finds the deliveries of an endpoint by its URL or address."""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from itertools import chain

from batchq.client import changes
from batchq.client.resending import deliveries_under
from batchq.client.scan import Scan
from batchq.core.formats.states import COUNTED, State
from batchq.core.handlers.options import fire_ms_of
from batchq.core.handlers.registry import Duration, Registry, check_duration
from batchq.core.reporting.selection import Selection
from batchq.core.storage.chunks import chunked
from batchq.core.storage.store import Store
from batchq.job import Job
from batchq.webhooks.addresses import PUBLISHED, delivery_id, is_address
from batchq.webhooks.limits import ENDPOINT_LIMIT


def failed_since(selection: Selection, since: datetime | Duration | None) -> Selection:
    """Add the filter for an aware datetime or a duration. Raises ConfigError."""
    if since is None:
        return selection
    if isinstance(since, datetime):
        # The store rounds its times down.
        whole_ms = since.replace(microsecond=since.microsecond // 1000 * 1000)
        return replace(selection, since_at_ms=fire_ms_of(whole_ms, "since"))
    return replace(selection, since_ms=check_duration(since, "since"))


def newest_ids(store: Store, queue: str, handler: str, addresses: Sequence[str], limit: int) -> list[str]:
    """Return the ids of the last deliveries that were published to these addresses."""
    scan = Scan(store, [queue], COUNTED, Selection(job=handler))
    times: dict[str, int] = {}
    for state in COUNTED:
        ids = _ids_for(store, queue, state, addresses)
        times.update((one.id, one.enqueued_ms) for one in scan.among(queue, state, ids))
    return heapq.nlargest(limit, times, key=times.__getitem__)


def read_published(store: Store, queue: str, handler: str | None, ids: Iterable[str]) -> Iterator[Job]:
    """Yield the handler's published deliveries that have these ids."""
    return (job for job in read(store, queue, ids) if job.job == handler and PUBLISHED in job.kwargs)


def read(store: Store, queue: str, ids: Iterable[str], state: State | None = None) -> Iterator[Job]:
    """Yield the jobs that have these ids and, if it is given, this state."""
    for chunk in chunked(dict.fromkeys(ids), len):
        yield from store.monitor().read(queue, chunk, state)


def select(store: Store, queue: str, wanted: Selection, event_id: str | None) -> Iterable[Job]:
    """Return an endpoint's deliveries of one event, or else those that are delayed or have died since the wanted time.

    `wanted` has the handler and the endpoint. Raises ConfigError for an empty filter.
    """
    changes.refuse_empty_filters(replace(wanted, search=event_id))
    if event_id is not None:
        return with_earlier_events(store, list(_find_event(store, queue, wanted, event_id)))
    at_any_time = replace(wanted, since_ms=None, since_at_ms=None)
    return chain(_find(store, queue, State.DELAYED, at_any_time), _find(store, queue, State.DEAD, wanted))


def dead_to_same_endpoint(store: Store, job: Job) -> Iterator[Job]:
    """Yield the dead deliveries that have this one's handler, and its URL or address."""
    endpoint = job.args[0] if job.args else job.kwargs.get("url")
    found = _find(store, job.queue, State.DEAD, Selection(job=job.job, endpoint=str(endpoint)))
    # An invalid URL can look like the address of a published delivery.
    return (one for one in found if (PUBLISHED in one.kwargs) == (PUBLISHED in job.kwargs))


def with_earlier_events(store: Store, jobs: list[Job]) -> list[Job]:
    """Add the retries that hold back these deliveries' sequences."""
    retries: list[Job] = []
    for job in jobs:
        if job.sequence:
            # With a `key`, the deliveries of a sequence can have different URLs.
            address = job.args[0] if PUBLISHED in job.kwargs else None
            wanted = Selection(job=job.job, error="", sequence=job.sequence, endpoint=address)
            retries += _find(store, job.queue, State.DELAYED, wanted)
    return [*jobs, *retries]


def select_under_circuit(store: Store, registry: Registry, queue: str, circuit: str, since_at_ms: int) -> list[Job]:
    """Return the deliveries of this circuit's endpoint or host that are delayed, or have died since then."""
    recent = Selection(since_at_ms=since_at_ms)
    handler, _, key = circuit.partition(f"/{ENDPOINT_LIMIT}:")
    if handler in registry.deliveries and is_address(key):
        # Published deliveries are found by their ids, which is far faster than decoding every job.
        published = list(select(store, queue, replace(recent, job=handler, endpoint=key), None))
        if published:
            return published
    delayed = deliveries_under(store, registry, queue, circuit, State.DELAYED, Selection())
    return [*delayed, *deliveries_under(store, registry, queue, circuit, State.DEAD, recent)]


def _ids_for(store: Store, queue: str, state: State, addresses: Sequence[str]) -> list[str]:
    """Return the ids that `publish` may have made for these addresses. This lists all ids, but reads no job."""
    ends = {delivery_id("", address) for address in addresses}
    ids = store.monitor().ids(queue, state)
    return [job_id for job_id in ids if job_id[job_id.rfind(":", 0, job_id.rfind(":")) :] in ends]


def _find(store: Store, queue: str, state: State, wanted: Selection) -> Iterator[Job]:
    if not is_address(wanted.endpoint):
        # A search rules out most jobs without decoding them.
        return Scan(store, [queue], [state], replace(wanted, search=wanted.endpoint)).decoded()
    return _matches(store, queue, [state], wanted, _ids_for(store, queue, state, [str(wanted.endpoint)]))


def _find_event(store: Store, queue: str, wanted: Selection, event_id: str) -> Iterator[Job]:
    if is_address(wanted.endpoint):
        return _matches(store, queue, COUNTED, wanted, [delivery_id(event_id, str(wanted.endpoint))])
    jobs = Scan(store, [queue], COUNTED, replace(wanted, search=event_id)).decoded()
    return (job for job in jobs if event_id in (job.id, str(job.kwargs.get("event_id", ""))))


def _matches(store: Store, queue: str, states: Sequence[State], wanted: Selection, ids: list[str]) -> Iterator[Job]:
    now_ms = store.now_ms() if wanted.needs_clock else 0
    # A job may have been delivered since its id was listed.
    jobs = (job for job in read_published(store, queue, wanted.job, ids) if job.state in states)
    return (job for job in jobs if wanted.wants(job, now_ms))
