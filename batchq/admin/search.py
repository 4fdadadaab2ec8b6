"""Finds queues, batches, workflows and schedules by part of an id or name, and orders the jobs that a search finds."""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Literal, NamedTuple

from batchq.core.reporting.selection import is_exact_match
from batchq.core.storage.store import Store
from batchq.features.schedules.queries import list_stored
from batchq.features.workflows.queries import list_workflows, look_up_workflow
from batchq.job import ID, Job

#: Part of an id or name is looked for in this many of each queue's newest batches, and as many workflows.
RECENT = 200
MAX_STORED_SCHEDULES = 10
#: How many partial matches are kept in memory while the exact ones are looked for.
MAX_HELD = 200
#: Exact matches are looked for among this many matches, so that a common text does not decode every job.
MAX_RANKED = 5_000


class Named(NamedTuple):
    kind: Literal["job", "queue", "batch", "workflow", "schedule"]
    queue: str
    id: str
    name: str = ""


def find_named(store: Store, text: str, queues: Sequence[str]) -> list[Named]:
    """Return the things that have exactly this id, of any age, and then those whose id or name contains the text."""
    if not text:
        return []
    exact = [one for queue in queues for one in _with_id(store, queue, text)]
    # There may be too many stored schedules to search, so only the start of a name finds them.
    exact += [Named("schedule", one.queue, one.name) for one in islice(list_stored(store, text), MAX_STORED_SCHEDULES)]
    part = text.casefold()
    recent = (one for queue in queues for one in _recent(store, queue))
    found = [one for one in recent if part in f"{one.id}\n{one.name}".casefold()]
    found.sort(key=lambda one: part not in (one.id.casefold(), one.name.casefold()))
    return list(dict.fromkeys(exact + found))


def _with_id(store: Store, queue: str, text: str) -> Iterator[Named]:
    if not ID.fullmatch(text):
        return
    if job := store.get(queue, text):
        yield Named("job", queue, job.id, job.job)
    if batch := store.batch(queue, text):
        yield Named("batch", queue, batch.id, batch.name)
    if flow := look_up_workflow(store, text, queue):
        yield Named("workflow", queue, flow.id, flow.name)


def _recent(store: Store, queue: str) -> Iterator[Named]:
    yield Named("queue", queue, queue)
    yield from (Named("schedule", queue, name) for name in store.schedules(queue))
    yield from (Named("batch", queue, one.id, one.name) for one in store.batches(queue, limit=RECENT))
    yield from (Named("workflow", queue, one.id, one.name) for one in islice(list_workflows(store, queue), RECENT))


def exact_first(read: Callable[[], Iterator[Job]], text: str, on_limit: Callable[[int], None]) -> Iterator[Job]:
    """Yield the jobs that have the text as a whole word, and then the others. `read` may be called twice.

    Only the first MAX_RANKED jobs are reordered. If there are more, `on_limit` is called with that number.
    """
    jobs = read()
    held: list[Job] = []
    shown: set[tuple[str, str]] = set()
    for job in islice(jobs, MAX_RANKED):
        if is_exact_match(job, text):
            shown.add((job.queue, job.id))
            yield job
        elif len(held) < MAX_HELD:
            shown.add((job.queue, job.id))
            held.append(job)
    if has_more := next(jobs, None) is not None:
        on_limit(MAX_RANKED)
    yield from held
    if has_more or len(held) == MAX_HELD:
        yield from (job for job in read() if (job.queue, job.id) not in shown)
