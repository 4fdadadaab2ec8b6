"""Reads the items of a map, so that an input which waits holds back as little as possible.

An iterator may depend on the caller's thread or task, as a database cursor does, and may share a connection with the
body of the caller's loop. So by default the caller reads it, and returns to its loop during a wait only if the input
is known to be idle. `background_input=True` reads any input in a thread or task of its own.
"""

from __future__ import annotations

import sys
import threading
import types
from collections.abc import AsyncIterable, Callable, Collection, Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import cache
from typing import TYPE_CHECKING, Any, Protocol

from batchq.client.producer import Producer

if TYPE_CHECKING:
    import asyncio

END = object()
_NOT_READY = object()
#: The standard queues, by module. Their `get` returns at once if they are not `empty`.
_QUEUES = {"queue": ("Queue", "SimpleQueue"), "multiprocessing.queues": ("Queue", "SimpleQueue")}


class Consumer(Protocol):
    """The map, as its input sees it."""

    producer: Producer

    def room(self) -> Iterator[None]:
        """Yield once for each item that may be read now."""

    def has_room(self) -> bool: ...

    def add(self, item: object) -> None:
        """Accept an item, or END."""

    def fail_input(self, error: BaseException) -> None: ...


class Input:
    """An iterable that the caller reads."""

    def __init__(self, consumer: Consumer, items: Any) -> None:
        self._consumer, self._items = consumer, items
        self._source: Any = None
        #: Whether `read` or `aread` may wait for an item.
        self.may_block = not isinstance(items, Collection)

    def is_ready(self) -> bool:
        """Return whether `read` or `aread` may find an item now."""
        return True

    def read(self) -> None:
        """Pass items to the map while it has room."""
        if self._source is None:
            self._source = iter(self._items)
        with self._reporting_errors():
            for _ in self._consumer.room():
                if (item := self._next()) is _NOT_READY:
                    return
                self._consumer.add(item)

    async def aread(self) -> None:
        await self._consumer.producer.arun(self.read)

    def close(self) -> None:
        """Stop reading."""

    async def aclose(self) -> None:
        self.close()

    def _next(self) -> object:
        return next(self._source, END)

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - raised at the end of the map
            self._consumer.fail_input(error)


class _QueueInput(Input):
    """`iter(queue.get, sentinel)`. It is read only while the queue has items, so a map that stops takes none."""

    def __init__(self, consumer: Consumer, items: Any, is_empty: Callable[[], bool]) -> None:
        super().__init__(consumer, items)
        self._is_empty = is_empty

    def is_ready(self) -> bool:
        return not self._is_empty()

    def _next(self) -> object:
        return _NOT_READY if self._is_empty() else super()._next()


class _ThreadInput(Input):
    """An iterable that a thread reads. The thread also serializes each item, before the iterable can change it."""

    def __init__(self, consumer: Consumer, items: Any) -> None:
        super().__init__(consumer, items)
        self.may_block = self._is_closed = False
        self._wake = threading.Event()
        self._thread: threading.Thread | None = None

    def is_ready(self) -> bool:
        return False

    def read(self) -> None:
        self._wake.set()
        if self._thread is None:
            self._thread = threading.Thread(
                target=copy_context().run, args=(self._run,), name="batchq-map-input", daemon=True
            )
            self._thread.start()

    async def aread(self) -> None:
        self.read()

    def close(self) -> None:
        self._is_closed = True
        self._wake.set()

    def _run(self) -> None:
        try:
            while self._wake.wait() and not self._is_closed:
                self._wake.clear()
                while self._consumer.has_room():
                    super().read()
        except BaseException as error:  # noqa: BLE001 - raised at the end of the map
            self._consumer.fail_input(error)


class _AsyncInput(Input):
    """An async iterable that the caller's task reads. An idle generator is left suspended while the map continues."""

    def __init__(self, consumer: Consumer, items: Any) -> None:
        super().__init__(consumer, items)
        self._source = aiter(items)
        #: The unfinished `anext` call of an idle generator, and the future that it waits for.
        self._suspended: tuple[Generator[Any, None, Any], asyncio.Future[Any]] | None = None

    def is_ready(self) -> bool:
        return self._suspended is None or self._suspended[1].done()

    async def aread(self) -> None:
        with self._reporting_errors():
            for _ in self._consumer.room():
                if not self.is_ready() or (item := await self._anext()) is _NOT_READY:
                    return
                self._consumer.add(item)

    async def aclose(self) -> None:
        import asyncio

        if self._suspended is not None:
            self._suspended[1].cancel()
            # Errors of items that the caller did not reach are never raised.
            with suppress(asyncio.CancelledError, Exception):
                await self._anext(asyncio.CancelledError())

    async def _get(self) -> object:
        return await anext(self._source, END)

    @types.coroutine
    def _anext(self, error: BaseException | None = None) -> Generator[Any, None, object]:
        """Do the same as `await anext(source)`, but return _NOT_READY if the source becomes idle."""
        call = self._get().__await__() if self._suspended is None else self._suspended[0]
        self._suspended = None
        while True:
            try:
                future = call.send(None) if error is None else call.throw(error)
            except StopIteration as stop:
                return stop.value
            if future is not None and _is_idle(self._source):
                self._suspended = call, future
                return _NOT_READY
            try:
                yield future
                error = None
            except BaseException as thrown:  # noqa: BLE001 - passed on to the source
                error = thrown


class _TaskInput(Input):
    """An async iterable that one task of its own reads."""

    def __init__(self, consumer: Consumer, items: Any) -> None:
        import asyncio

        super().__init__(consumer, items)
        self.may_block = False
        self._source, self._wake = aiter(items), asyncio.Event()
        self._task = asyncio.create_task(self._run())

    def is_ready(self) -> bool:
        return False

    async def aread(self) -> None:
        if self._task.done():
            self._task.result()
        self._wake.set()

    async def aclose(self) -> None:
        import asyncio

        self._task.cancel()
        await asyncio.wait([self._task])

    async def _run(self) -> None:
        with self._reporting_errors():
            while await self._wake.wait():
                self._wake.clear()
                while self._consumer.has_room():
                    self._consumer.add(await anext(self._source, END))


def open_input(consumer: Consumer, items: Iterable[Any], *, in_background: bool) -> Input:
    """Return the reader for the items of `map`."""
    if (queue := _queue_of(items)) is not None:
        return _QueueInput(consumer, items, queue.empty)
    return _ThreadInput(consumer, items) if in_background else Input(consumer, items)


def open_async_input(consumer: Consumer, items: Iterable[Any] | AsyncIterable[Any], *, in_background: bool) -> Input:
    """Return the reader for the items of `amap`, which never reads a plain iterator in the thread of the loop."""
    if isinstance(items, AsyncIterable):
        return _TaskInput(consumer, items) if in_background else _AsyncInput(consumer, items)
    needs_thread = not isinstance(items, Collection) and consumer.producer.harness is None
    return open_input(consumer, items, in_background=in_background or needs_thread)


def _queue_of(items: Any) -> Any:
    """Return the standard queue of `iter(queue.get, sentinel)`, or None for any other iterable."""
    if type(items) is not type(iter(int, 0)):
        return None
    # The pickle protocol is the only access to the iterator's function.
    function = items.__reduce__()[1][0]
    queue = getattr(function, "__self__", None)
    for module, names in _QUEUES.items():
        for kind in (getattr(sys.modules[module], name) for name in names if module in sys.modules):
            if isinstance(queue, kind) and type(queue).get is kind.get and function == queue.get:
                return queue
    return None


def _is_idle(source: object) -> bool:
    """Return whether an async generator itself awaits a queue, an event or a sleep, and so has no I/O in progress."""
    import asyncio

    if not isinstance(source, types.AsyncGeneratorType):
        return False
    waits = (asyncio.Queue.get.__code__, asyncio.Event.wait.__code__, asyncio.sleep.__code__)
    return getattr(source.ag_await, "cr_code", None) in waits and not _has_with_block(source.ag_code)


@cache
def _has_with_block(code: types.CodeType) -> bool:
    """Such a block may hold a lock that the caller's loop needs, or a timeout that would cancel the caller's task."""
    import dis

    return any(instruction.opname == "WITH_EXCEPT_START" for instruction in dis.get_instructions(code))
