"""Shortens Python's switch interval while a worker holds a spool's write lock, and before it samples its jobs.

A write releases the GIL dozens or thousands of times. A handler that computes in another thread then keeps it for one
interval each time, while all other writers wait. An interval that the application has set is left as it is.
"""

import sys
from typing import Final

#: Python keeps whole microseconds, and reports these values exactly as they were set.
_DEFAULT_S: Final = 0.005
_WRITING_S: Final = 64e-6
_SAMPLING_S: Final = 256e-6

_may_change = False


def allow_changes() -> None:
    """Let writes change the interval. Call this only in a worker, because it applies to the whole process."""
    global _may_change
    _may_change = True


def shorten() -> None:
    """Begin a write. It takes over from a sample, whose end would otherwise restore the default too early."""
    if _may_change and sys.getswitchinterval() in (_DEFAULT_S, _SAMPLING_S):
        sys.setswitchinterval(_WRITING_S)


def restore() -> None:
    if _may_change and sys.getswitchinterval() == _WRITING_S:
        sys.setswitchinterval(_DEFAULT_S)


def begin_sample() -> None:
    if sys.getswitchinterval() == _DEFAULT_S:
        sys.setswitchinterval(_SAMPLING_S)


def end_sample() -> None:
    if sys.getswitchinterval() == _SAMPLING_S:
        sys.setswitchinterval(_DEFAULT_S)
