"""Finds the caller's database transaction. Work that is enqueued in one waits for its end.

The rules of each library are in `features/outbox`, whose modules `App` loads together with their library.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Protocol
from weakref import ref

from batchq.client.producer import Producer
from batchq.client.unsent_jobs import in_owners_thread, send_early
from batchq.errors import ConfigError

if TYPE_CHECKING:
    from batchq.client.deferred import Deferred, DeferredAction


class Transaction(Protocol):
    def has_written(self) -> bool:
        """Return whether a job that started now would miss changes."""

    def add(self, work: Sequence[Deferred]) -> None:
        """Send the work when the transaction ends. A rollback discards it under Django, but not under SQLAlchemy."""


#: Each returns the caller's transaction in one library. A program that has imported neither library has none.
finders: list[Callable[[], Transaction | None]] = []

_is_ignored: ContextVar[bool] = ContextVar("batchq.immediately", default=False)


@contextmanager
def ignored() -> Iterator[None]:
    token = _is_ignored.set(True)
    try:
        yield
    finally:
        _is_ignored.reset(token)


def current() -> Transaction | None:
    """Return the transaction that a job must wait for. Raises ConfigError if that is ambiguous."""
    if _is_ignored.get():
        return None
    found = [one for find in finders if (one := find()) is not None]
    if len(found) < 2:
        return found[0] if found else None
    changed = [one for one in found if one.has_written()]
    if len(changed) > 1:
        raise ConfigError(
            "Both Django and SQLAlchemy have uncommitted changes. To wait for the session, use "
            "batchq.sqlalchemy.enqueue_on_commit(session, handler, ...), or enqueue in `with app.immediately():`."
        )
    return (changed or found)[0]


class Postponed:
    """An action of a batch or a workflow, which waits for the caller's transaction if there is one."""

    def __init__(self) -> None:
        #: The reference is weak, because a rollback discards the action by freeing it.
        self._action: Callable[[], DeferredAction | None] = lambda: None

    @property
    def is_waiting(self) -> bool:
        return (action := self._action()) is not None and action.is_waiting

    def run(self, subject: str, function: Callable[[], object], check: Callable[[], object] = lambda: None) -> None:
        """Call `function` now, or at the end of the caller's transaction.

        In a transaction, `check` is called now, to raise an error that would otherwise come after the commit.
        """
        if (transaction := current()) is None:
            function()
            return
        from batchq.client.deferred import DeferredAction

        check()
        action = DeferredAction(subject, function)
        self._action = ref(action)
        transaction.add([action])

    def need(self, what: str) -> None:
        """Run the action now, if it still waits. Raises ConfigError if it must wait for changes."""
        if (action := self._action()) is not None and action.is_waiting:
            send_early(action.release, what)


def refuse_import() -> None:
    if (transaction := current()) is not None and transaction.has_written():
        raise ConfigError(
            "An import cannot wait for a commit, so its jobs would not see this transaction's changes. Start it "
            "after the commit, from a job, or in `with app.immediately():`."
        )


async def arun[T](producer: Producer, call: Callable[[], T]) -> T:
    """Like `Producer.arun`, for a call that looks for the caller's transaction."""
    if await is_in_owners_thread():
        return await in_owners_thread(call)
    return await producer.arun(call)


async def is_in_owners_thread() -> bool:
    """Whether `async_to_sync` has started this code, from a thread that has a Django transaction."""
    executors = getattr(getattr(sys.modules.get("asgiref.sync"), "AsyncToSync", None), "executors", None)
    if (executor := getattr(executors, "current", None)) is None:
        return False
    from batchq.integrations import django

    # Under any synchronous middleware, every async view has such a caller. Asking it would wait for the view's queries.
    if django.has_no_transaction(getattr(executor, "_work_thread", None)):
        return False
    try:
        return await in_owners_thread(current) is not None
    except RuntimeError:
        return False  # This task has outlived that call.
