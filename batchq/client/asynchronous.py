"""Derives the async form of a method that waits for the store."""

import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from itertools import islice
from typing import Any, Concatenate, Protocol

from batchq.client.producer import Producer

#: The number of items that an async iterator fetches in one visit to a thread.
PAGE = 100


class _Client(Protocol):
    @property
    def _producer(self) -> Producer: ...


def async_form[S: _Client, **P, R](
    method: Callable[Concatenate[S, P], R],
) -> Callable[Concatenate[S, P], Coroutine[Any, Any, R]]:
    """Return a coroutine method that runs `method` in a thread. It is for calls that end in a few round trips."""

    async def call(self: S, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return await self._producer.arun(lambda: method(self, *args, **kwargs))

    return _named(call, method)


def async_iterator[S: _Client, **P, R](
    method: Callable[Concatenate[S, P], Iterator[R]],
) -> Callable[Concatenate[S, P], AsyncIterator[R]]:
    """Return a method for `async for`, which reads the iterator of `method` in a thread."""

    async def iterate(self: S, /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[R]:
        items = await self._producer.arun(lambda: method(self, *args, **kwargs))
        while page := await self._producer.arun(lambda: list(islice(items, PAGE))):
            for item in page:
                yield item

    return _named(iterate, method)


def _named[F: Callable[..., Any]](function: F, method: Callable[..., Any]) -> F:
    functools.update_wrapper(function, method)
    function.__name__ = f"a{method.__name__}"
    function.__doc__ = f"The async form of `{method.__name__}`."
    return function
