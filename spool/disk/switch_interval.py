"""Shortens Python's switch interval while a worker holds the write lock.

A write releases the GIL dozens or thousands of times. A handler that computes in another thread then keeps it for one
interval each time, while all other writers wait. An interval that the application has set is left as it is.
"""

import sys
from typing import Final

#: Python keeps whole microseconds, and reports these two values exactly as they were set.
_DEFAULT_S: Final = 0.005
_SHORT_S: Final = 64e-6

_may_change = False


def allow_changes() -> None:
    """Call this only in a worker, because the interval applies to the whole process."""
    global _may_change
    _may_change = True


def shorten() -> None:
    if _may_change and sys.getswitchinterval() == _DEFAULT_S:
        sys.setswitchinterval(_SHORT_S)


def restore() -> None:
    if _may_change and sys.getswitchinterval() == _SHORT_S:
        sys.setswitchinterval(_DEFAULT_S)
