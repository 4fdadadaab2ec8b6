"""Raises an exception at a chosen line, as a signal handler can."""

import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any


class Interrupted(Exception):
    """Raised by a signal handler or by `call_interrupted`."""


def call_interrupted(line: int, function: Callable[..., Any], *args: Any) -> Any:
    """Call a function, and raise Interrupted at its n-th executed line, if it gets that far."""

    # Raising inside an `except` block can leave its exception current. A generator keeps that state to itself.
    def call() -> Iterator[Any]:
        before = sys.gettrace()
        sys.settrace(_interrupt_at(line))
        try:
            result = function(*args)
        finally:
            sys.settrace(before)
        yield result

    [result] = call()
    return result


def _interrupt_at(line: int) -> Callable[[FrameType, str, Any], Any]:
    """Return a trace function that raises Interrupted at the n-th executed line."""
    seen = 0

    def trace(frame: FrameType, event: str, arg: Any) -> Any:
        nonlocal seen
        if frame.f_code.co_name == "__del__":
            # Python ignores exceptions in finalizers.
            return None
        if event == "line":
            seen += 1
            if seen == line:
                sys.settrace(None)
                raise Interrupted
        return trace

    return trace
