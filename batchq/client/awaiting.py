"""Lets `await handler.enqueue(...)` work, with a warning.

Python would raise TypeError after the job is stored, and a client that retries would create duplicates. Giving every
reference an `__await__` method would change how frameworks treat a view or a resolver that returns one. So the call
checks whether its caller's next instruction is an `await`, and only then returns an awaitable reference.
"""

import functools
import inspect
import sys
import warnings
from collections.abc import Callable, Generator
from opcode import opmap
from types import FrameType
from typing import Any, cast

_ASYNC_FLAGS = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_GET_AWAITABLE = bytes([opmap["GET_AWAITABLE"]])
#: More than a call instruction and its inline caches take.
_LOOK_AHEAD_BYTES = 32


def warns_if_awaited[F: Callable[..., Any]](function: F) -> F:
    """Wrap a blocking enqueue function, so that its result can be awaited."""
    name = function.__name__
    remedy = "Remove `await`." if name == "enqueue_on_commit" else f"Use `await a{name}(...)`."
    message = f"{name}() is not async. The job is enqueued anyway. {remedy}"

    @functools.wraps(function)
    def checked(*args: Any, **kwargs: Any) -> Any:
        if not ((caller := sys._getframe().f_back) and caller.f_code.co_flags & _ASYNC_FLAGS and _awaits(caller)):
            return function(*args, **kwargs)
        warnings.warn(message, RuntimeWarning, stacklevel=2)
        result = function(*args, **kwargs)
        object.__setattr__(result, "__class__", _awaitable_subclass(result.__class__))
        return result

    return cast("F", checked)


def _awaits(caller: FrameType) -> bool:
    """Return whether the caller's next instruction awaits the result of its call.

    An instruction has two bytes, and an inline cache appears as instructions with the opcode 0.
    """
    start = caller.f_lasti + 2
    return caller.f_code.co_code[start : start + _LOOK_AHEAD_BYTES : 2].lstrip(b"\0").startswith(_GET_AWAITABLE)


@functools.cache
def _awaitable_subclass(kind: type) -> type:
    """Return a subclass whose instances can be awaited. Awaiting one returns it, with its original class."""

    def resolve(self: object) -> Generator[None, None, object]:
        yield from ()
        object.__setattr__(self, "__class__", kind)
        return self

    return type(kind.__name__, (kind,), {"__slots__": (), "__await__": resolve})
