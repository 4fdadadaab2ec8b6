"""Raises an exception at a chosen line, as a signal handler can."""

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any


class Interrupted(Exception):
    """Raised by a signal handler or by `interrupt_at`."""


def interrupt_at(line: int) -> Callable[[FrameType, str, Any], Any]:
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
