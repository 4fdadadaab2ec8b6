"""Explains the enqueues that a store has dropped although no other job does their work.

A caller's own `enqueue` raises. Code that passes on accepted work, such as a relay, has nobody to tell, and logs.
"""

from collections.abc import Sequence
from functools import lru_cache

from batchq import log
from batchq.core.formats.record import new_job_handler
from batchq.core.formats.states import ResultCode
from batchq.errors import ConfigError
from batchq.job import NewJob, Results

#: The number of codes for handlers. A time in ms has room for this fraction in a float, until the year 2109.
HANDLER_CODES = 2048

_CANCELLED = (
    "a job with this id was cancelled or purged, and its id stays taken for job_id_ttl. Use a new id. To move a job to "
    "another time, enqueue it without job_id=, and save its ref.id for app.cancel(). To postpone it with each call, "
    "use debounce= instead of job_id=."
)
_FOREIGN = (
    "a job of another handler has or had this id. The handlers of a queue share their ids, so start each id with its "
    "handler's name."
)


class IdRefused(ConfigError):
    """No job was created, because its id belongs to other work."""


class IdCancelled(IdRefused):
    """The id is that of the same handler's cancelled job."""


@lru_cache(1024)
def handler_code(handler: str) -> int:
    """Return the number, from 1, that stores keep with a caller's id. lua/lib/given.lua computes the same."""
    import hashlib

    digest = hashlib.sha1(handler.encode(), usedforsecurity=False).hexdigest()
    return int(digest[:6], 16) % (HANDLER_CODES - 1) + 1


def refusals(queue: str, jobs: Sequence[NewJob], results: Results) -> dict[int, IdRefused]:
    """Return the error of each dropped job whose id belongs to other work, by its position."""
    found: dict[int, IdRefused] = {}
    foreign, cancelled = set(results.foreign), set(results.cancelled)
    for position, job in enumerate(jobs if foreign or cancelled else ()):
        if results.codes[position] is not ResultCode.KNOWN:
            continue
        handler = new_job_handler(job.row)
        start = f"job_id {job.id!r}: no job of {handler} was created in queue {queue}, because"
        if (job.id, handler) in foreign:
            found[position] = IdRefused(f"{start} {_FOREIGN}")
        elif job.id in cancelled:
            found[position] = IdCancelled(f"{start} {_CANCELLED}")
    return found


def warn_of_dropped(queue: str, results: Results) -> None:
    """Log one warning of each kind for a call, with the first such id."""
    if ids := results.cancelled:
        why = f"No job was created, because {_CANCELLED}"
        log.event("warning", "id_cancelled", queue=queue, job=ids[0], jobs=len(ids), why=why)
    if results.foreign:
        (job_id, handler), why = results.foreign[0], f"No job was created, because {_FOREIGN}"
        log.event("warning", "id_taken", queue=queue, job=job_id, handler=handler, jobs=len(results.foreign), why=why)
