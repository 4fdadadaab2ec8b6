"""Finds a job by its id while it waits in this process for the end of a database transaction."""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from weakref import WeakValueDictionary

from batchq.client.producer import Producer
from batchq.errors import ConfigError

#: Sends the jobs of a transaction before its end if that is harmless, and returns whether it has.
Release = Callable[[], bool]


@dataclass(eq=False)
class WaitingJob:
    """The calls that enqueue one id share this object, and keep it alive while they wait."""

    producer: Producer
    queue: str
    release: Release | None = None
    is_cancelled: bool = False


_by_id: WeakValueDictionary[str, WaitingJob] = WeakValueDictionary()


def find(producer: Producer, job_id: str, queue: str | None) -> WaitingJob | None:
    job = _by_id.get(job_id)
    if job is None or job.is_cancelled or job.producer is not producer:
        return None
    return job if queue in (None, job.queue) else None


def register(producer: Producer, job_id: str, queue: str, release: Release | None) -> WaitingJob:
    job = _by_id[job_id] = find(producer, job_id, queue) or WaitingJob(producer, queue)
    job.release = release
    return job


def cancel(producer: Producer, job_id: str, queue: str | None) -> bool:
    """Keep a job from being sent, and return whether it was waiting."""
    if (job := find(producer, job_id, queue)) is not None:
        job.is_cancelled = True
    return job is not None


def too_early(what: str) -> ConfigError:
    return ConfigError(
        f"{what} only after its transaction has committed. Ask after the commit. If the work does not need the "
        "transaction's changes, enqueue it in `with app.immediately():`."
    )


def send_early(release: Release | None, what: str) -> None:
    """Send the jobs of a transaction whose owner waits for one. Raises ConfigError if they must wait for changes."""
    if release is None or not release():
        raise too_early(what)


async def in_owners_thread[T](call: Callable[[], T]) -> T:
    """Make a call where `async_to_sync` has started this code, because a Django transaction belongs to that thread."""
    if (module := sys.modules.get("asgiref.sync")) is None:
        return call()
    result: T = await module.sync_to_async(call)()
    return result
