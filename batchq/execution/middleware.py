"""The middleware chain around every call of a handler."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

from batchq.core.attempt import Prepared
from batchq.core.registry import HandlerSpec


class Invocation(NamedTuple):
    """One call of a handler. Middleware may pass on a copy with other arguments."""

    spec: HandlerSpec
    #: One job, unless this is a batch handler.
    jobs: Sequence[Prepared]
    args: Sequence[Any]
    kwargs: dict[str, Any]
    #: After an asyncio.CancelledError, returns the worker's reason (such as JobTimeout), if it had one.
    cancel_reason: Callable[[], BaseException | None]


Next = Callable[[Invocation], Any]
AsyncNext = Callable[[Invocation], Awaitable[Any]]


class Middleware(Protocol):
    """Runs in the handler's thread or task, under its time limit. What it returns or raises decides the outcome."""

    def call(self, call_next: Next, invocation: Invocation, /) -> Any:
        """Wrap a synchronous handler."""

    async def acall(self, call_next: AsyncNext, invocation: Invocation, /) -> Any:
        """Wrap an async handler."""


def compose(middleware: Sequence[Middleware]) -> Next | None:
    """Build the chain, with the first middleware outermost. Returns None if there is no middleware.

    For an async handler, the chain returns a coroutine.
    """
    if not middleware:
        return None
    call: Next = _call_handler
    acall: AsyncNext = _call_handler
    for layer in reversed(middleware):
        call, acall = partial(layer.call, call), partial(layer.acall, acall)
    return lambda invocation: acall(invocation) if invocation.spec.is_async else call(invocation)


def _call_handler(invocation: Invocation) -> Any:
    return invocation.spec.function(*invocation.args, **invocation.kwargs)
