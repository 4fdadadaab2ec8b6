"""What `batchq doctor` reports about the outbox."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing
from queue import Empty, SimpleQueue

from batchq.client.producer import Producer
from batchq.core.clock import SYSTEM
from batchq.core.finding import Finding
from batchq.core.setting_types import show_duration
from batchq.features.outbox import tables_of
from batchq.features.outbox.sender import describe
from batchq.features.outbox.table import OutboxBacklog, OutboxTable

#: A running pool would have sent a row of this age.
STALE_MS = 30_000
TIMEOUT_S = 10.0


def examine(producer: Producer) -> Iterator[Finding]:
    for table in tables_of(producer):
        backlog = _read(table)
        if isinstance(backlog, str):
            text = f"{table.database}: cannot read {table.name}: {backlog}"
            yield Finding("bad", "outbox", text, "check the database, and run its migrations")
            continue
        text = f"{table.database}: {backlog.waiting} jobs wait in {table.name}"
        age_ms = 0 if backlog.oldest_ms is None else SYSTEM.now_us() // 1000 - backlog.oldest_ms
        if age_ms < STALE_MS:
            yield Finding("ok", "outbox", text)
        else:
            text += f", the oldest for {show_duration(age_ms // 1000 * 1000)}"
            yield Finding("bad", "outbox", text, "start a pool of this app, or look for outbox_blocked in its log")
        if backlog.failed:
            text = f"{table.database}: {backlog.failed} rows of {table.name} cannot be enqueued"
            advice = "their error column says why; correct a row and set its error to NULL, or delete it"
            yield Finding("bad", "outbox", text, advice)


def _read(table: OutboxTable) -> OutboxBacklog | str:
    """Return the backlog or an error message. The query runs in a thread, because the database may hang."""
    answers: SimpleQueue[OutboxBacklog | str] = SimpleQueue()

    def read() -> None:
        try:
            with closing(table):
                backlog = table.backlog()
        except Exception as error:  # noqa: BLE001 - each driver has its own errors
            answers.put(describe(error))
        else:
            answers.put(backlog)

    threading.Thread(target=read, name="batchq-outbox-check", daemon=True).start()
    try:
        return answers.get(timeout=TIMEOUT_S)
    except Empty:
        return f"no answer within {TIMEOUT_S:g} s"
