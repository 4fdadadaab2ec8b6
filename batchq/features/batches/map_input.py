"""Reads the items of a map, so that an input which waits holds back as little as possible.

An iterator may depend on the caller's thread or task, as a database cursor does, and may share a connection with the
body of the caller's loop. So by default the caller reads it, and returns to its loop during a wait only if the input
is an empty queue. `background_input=True` reads any input in a thread or task of its own.
"""

import sys
import threading
from collections.abc import AsyncIterable, Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from typing import Any, Protocol

from batchq.client.producer import Producer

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
        self._waits_for_room = False

    def is_ready(self) -> bool:
        return self._waits_for_room and not self._wake.is_set()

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
                self._waits_for_room = False
                self._wake.clear()
                while self._consumer.has_room():
                    super().read()
                self._waits_for_room = True
        except BaseException as error:  # noqa: BLE001 - raised at the end of the map
            self._consumer.fail_input(error)


class _AsyncInput(Input):
    """An async iterable that the caller's task reads."""

    def __init__(self, consumer: Consumer, items: Any) -> None:
        super().__init__(consumer, items)
        self._source = aiter(items)

    async def aread(self) -> None:
        with self._reporting_errors():
            for _ in self._consumer.room():
                self._consumer.add(await anext(self._source, END))


class _TaskInput(Input):
    """An async iterable that one task of its own reads."""

    def __init__(self, consumer: Consumer, items: Any) -> None:
        import asyncio

        super().__init__(consumer, items)
        self.may_block = False
        self._source, self._wake = aiter(items), asyncio.Event()
        self._waits_for_room = False
        self._task = asyncio.create_task(self._run())

    def is_ready(self) -> bool:
        return self._waits_for_room and not self._wake.is_set()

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
                self._waits_for_room = False
                self._wake.clear()
                while self._consumer.has_room():
                    self._consumer.add(await anext(self._source, END))
                self._waits_for_room = True


def open_input(consumer: Consumer, items: Iterable[Any], *, in_background: bool) -> Input:
    """Return the reader for the items of `map`."""
    if in_background:
        return _ThreadInput(consumer, items)
    queue = _queue_of(items)
    return Input(consumer, items) if queue is None else _QueueInput(consumer, items, queue.empty)


def open_async_input(consumer: Consumer, items: Iterable[Any] | AsyncIterable[Any], *, in_background: bool) -> Input:
    """Return the reader for the items of `amap`, which never reads a plain iterator in the thread of the loop."""
    if isinstance(items, AsyncIterable):
        return _TaskInput(consumer, items) if in_background else _AsyncInput(consumer, items)
    return open_input(consumer, items, in_background=in_background)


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
