"""Stores the parts of a TaskResult that a job lacks, so that `enqueue` and `get_result` return equal results."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime
from typing import Any

from batchq.core.jobs.middleware import Middleware, OutgoingJob
from batchq.core.util.clock import SYSTEM
from batchq.job import Job

KEY = "django_task"

_outgoing: ContextVar[tuple[str, dict[str, Any]] | None] = ContextVar("batchq.django.outgoing", default=None)


class TaskMetadata(Middleware):
    applies_to_stored_schedules = False

    def before_enqueue(self, job: OutgoingJob) -> None:
        # Other middleware may have copied the running job's metadata.
        job.metadata.pop(KEY, None)
        if (outgoing := _outgoing.get()) is not None and outgoing[0] == job.name:
            job.metadata[KEY] = outgoing[1]


@contextmanager
def enqueueing(task: Any) -> Iterator[dict[str, Any]]:
    """Provide the metadata that the task's job gets if it is enqueued in this block."""
    own: dict[str, Any] = {"enqueued_ms": SYSTEM.now_us() // 1000}
    if task.run_after is not None:
        own["run_after"] = task.run_after.isoformat()
    token = _outgoing.set((task.module_path, own))
    try:
        yield {KEY: own}
    finally:
        _outgoing.reset(token)


def enqueued_ms(job: Job) -> int:
    """Jobs from schedules and earlier releases have only the store's time."""
    return int(job.metadata.get(KEY, {}).get("enqueued_ms", job.enqueued_ms))


def run_after(job: Job) -> datetime | None:
    text = job.metadata.get(KEY, {}).get("run_after")
    return None if text is None else datetime.fromisoformat(text)
