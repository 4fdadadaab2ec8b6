"""A recording store, handler source code and helpers for the tests of App."""

from collections.abc import Callable, Sequence
from typing import Any

import orjson

from batchq.core.formats.states import ResultCode
from batchq.core.util.clock import ManualClock
from batchq.errors import StoreUnavailable
from batchq.job import Completed, IdempotencyKey, NewJob, Results
from batchq.stores.memory import MemoryStore


class RecordingStore(MemoryStore):
    """A memory store that records enqueue calls, and can simulate an outage or return a fixed result code."""

    def __init__(self, clock: ManualClock) -> None:
        super().__init__(clock=clock)
        self.calls: list[tuple[str, list[NewJob]]] = []
        self.unavailable_after: int | None = None
        self.forced_code: ResultCode | None = None

    def enqueue(self, queue: str, jobs: Sequence[NewJob], key: IdempotencyKey | None = None, **options: int) -> Results:
        if self.unavailable_after is not None and len(self.calls) >= self.unavailable_after:
            raise StoreUnavailable("the store is unavailable")
        self.calls.append((queue, list(jobs)))
        results = super().enqueue(queue, jobs, key, **options)
        return results if self.forced_code is None else Results([self.forced_code] * len(jobs))


def last_row(store: RecordingStore) -> dict[str, Any]:
    row: dict[str, Any] = orjson.loads(store.calls[-1][1][-1].row)
    return row


def complete_one(store: MemoryStore, queue: str, *, result: bytes = b"", keep_ms: int = 0) -> None:
    """Claim and complete one job, as a worker would."""
    store.register(queue, "w", 10**9)
    [claim] = store.claim(queue, "w", 1, 0).claims
    assert store.acknowledge(queue, "w", [Completed(claim, result, keep_ms)]) == [ResultCode.OK]


APP = """
@app.job
def work(*args, **kwargs):
    note("S")
    note("E")


@app.job
def echo(value):
    note("S")
    with open("echo.tmp" + current_job().id, "w") as out:
        out.write(repr(value))
    os.rename("echo.tmp" + current_job().id, "echo-" + current_job().id)
    note("E")


@app.job(result=True, max_attempts=1)
def large(size):
    return "x" * size


@app.job(max_attempts=2, backoff=fixed(0.05))
def ends(how):
    note("S")
    if how == "dead":
        raise ValueError("no")
    if how == "crash":
        os._exit(1)
    if how in ("timeout", "cancelled while it runs", "everything killed") and not os.path.exists("second"):
        time.sleep(3600)
    note("E")
"""


def error_from(action: Callable[[], object], *errors: type[Exception]) -> str | None:
    """Return the error message of the action, or None if it succeeds."""
    try:
        action()
    except errors as error:
        return str(error) or type(error).__name__
    return None
