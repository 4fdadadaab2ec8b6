"""Converts jobs to Django's TaskResult.

A task's stored result is an object with `value`, `started_ms`, `finished_ms` and `worker`.
"""

import builtins
import re
from datetime import UTC, datetime
from typing import Any

from django.conf import settings

from batchq import errors
from batchq.core.formats.states import State
from batchq.django import metadata
from batchq.django.tasks_api import base
from batchq.job import Job

_STATUS = {State.ACTIVE: "RUNNING", State.COMPLETED: "SUCCESSFUL", State.DEAD: "FAILED"}


def task_result(task: Any, job: Job, started_ms: int | None = None) -> Any:
    """Return Django's TaskResult for a job.

    `started_ms` is the start of the running attempt, which only its worker knows.
    """
    attempts = [entry for entry in reversed(job.errors) if entry.get("kind") != "Interrupted"]
    failures = [_task_error(entry) for entry in attempts]
    workers = {entry.get("attempt"): entry.get("worker", "") for entry in attempts}
    starts = [entry["started_ms"] for entry in attempts if "started_ms" in entry]
    value = finished_ms = None
    if job.state is State.COMPLETED:
        value, started_ms, finished_ms = job.result["value"], job.result["started_ms"], job.result["finished_ms"]
        workers[job.attempt] = job.result["worker"]
    elif job.state is State.ACTIVE:
        workers[job.attempt] = job.worker
    elif job.state is State.DEAD:
        # The worker's clock, like the start. The store's may differ.
        finished_ms = attempts[-1].get("at_ms", job.since_ms) if attempts else job.since_ms
    if started_ms is not None:
        starts.append(started_ms)
    result = base.TaskResult(
        task=task,
        id=job.id,
        status=base.TaskResultStatus(_STATUS.get(job.state, "READY")),
        enqueued_at=_time(metadata.enqueued_ms(job)),
        started_at=_time(min(starts, default=None)),
        last_attempted_at=_time(max(starts, default=None)),
        finished_at=_time(finished_ms),
        args=job.args,
        kwargs=job.kwargs,
        backend=task.backend,
        errors=failures,
        # Django counts attempts by this list, and a job remembers only its last few workers.
        worker_ids=[workers.get(attempt, "") for attempt in range(1, job.attempt + 1)],
    )
    object.__setattr__(result, "_return_value", value)
    return result


def _time(ms: int | None) -> datetime | None:
    if ms is None:
        return None
    return datetime.fromtimestamp(ms / 1000, UTC if settings.USE_TZ else None)


def _task_error(entry: dict[str, Any]) -> Any:
    kind, trace = str(entry.get("kind")), entry.get("trace", "")
    # An error entry has only the class's name. Its module is in the traceback.
    paths = re.findall(rf"^(?:  \| )?((?:\w+\.)*{re.escape(kind)})(?::|$)", trace, re.MULTILINE)
    if paths and "." in paths[-1]:
        path = paths[-1]
    else:
        path = next(
            (f"{one.__name__}.{kind}" for one in (builtins, errors) if hasattr(one, kind)), "builtins.Exception"
        )
    return base.TaskError(exception_class_path=path, traceback=trace or f"{kind}: {entry.get('error')}\n")
