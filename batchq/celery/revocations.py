"""Shares revoked task ids and stamps between all workers, through the store.

Each revocation is a delayed job in a queue that no pool serves. Its id is its position in the queue's total of enqueued
jobs, so a worker learns from that total which ones it has not read.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from celery.worker import state

from batchq.app import App
from batchq.core.states import State
from batchq.errors import StoreError, StoreUnavailable

QUEUE = "celery.revoked"
#: Revocations older than this are deleted when the next one is added.
KEEP_S = 86_400
#: A worker looks for new revocations before a task, unless it has done so within this time and since the task was sent.
REFRESH_S = 0.02

_DELAY_S = 365 * 86_400


def add(app: App, ids: Sequence[str] = (), stamps: Mapping[str, list[Any]] | None = None) -> None:
    number = 0
    while True:
        number = max(number, app.store.stats(QUEUE).totals["enqueued"]) + 1
        ref = app.enqueue(QUEUE, [list(ids), stamps or {}], queue=QUEUE, job_id=str(number), delay=_DELAY_S)
        if ref.spooled:
            raise StoreUnavailable("The store became unavailable, so the revocation may not take effect.")
        if ref.created:
            break
    oldest = app.store.jobs(QUEUE, State.DELAYED, limit=10).jobs
    cutoff_ms = app.store.now_ms() - KEEP_S * 1000
    if expired := [job.id for job in oldest if job.enqueued_ms < cutoff_ms]:
        app.store.purge(QUEUE, State.DELAYED, expired)


def revoked_ids(app: App) -> list[str]:
    return [task_id for job in app.jobs(state="delayed", queue=QUEUE) for task_id in job.args[0]]


class Reader:
    """Copies new revocations into the sets that Celery checks before it runs a task."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._seen = 0
        self._due = 0.0
        #: When the last read began, by the store's clock.
        self._read_ms = 0

    def refresh(self, enqueued_ms: int, *, force: bool) -> None:
        """Use `force` for a task that was delayed, because revoking it makes it due at once."""
        if not force and enqueued_ms < self._read_ms and time.monotonic() < self._due:
            return
        # During an outage, tasks run with the revocations that are known.
        self._read_ms = enqueued_ms + 1
        with suppress(StoreError):
            self._read_ms = self._app.store.now_ms()
            self._read()
        self._due = time.monotonic() + REFRESH_S

    def _read(self) -> None:
        stats = self._app.store.stats(QUEUE)
        total = stats.totals["enqueued"]
        if total == self._seen:
            return
        # The total falls only if the store has lost its data.
        if 0 < self._seen < total < self._seen + 100:
            jobs = [self._app.get(str(number + 1), QUEUE) for number in range(self._seen, total)]
        else:
            jobs = list(self._app.jobs(state="delayed", queue=QUEUE))
        for ids, stamps in (job.args for job in jobs if job is not None):
            state.revoked.update(ids)
            for header, values in stamps.items():
                known = state.revoked_stamps.get(header, [])
                state.revoked_stamps[header] = [*known, *(value for value in values if value not in known)]
        self._seen = total
