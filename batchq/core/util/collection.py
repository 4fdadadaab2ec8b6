"""Keeps Python's garbage collector from starting while the sampler works.

A collection runs in the thread whose allocation makes it due, and so do the finalizers of the jobs' garbage. The
threshold is raised instead of calling `gc.disable`, because jobs use that switch themselves.
"""

import gc
from typing import Final

#: No application chooses this threshold, so one that it sets meanwhile is recognized, and stays.
_POSTPONED: Final = 1_000_003

_usual = 0


def postpone() -> None:
    global _usual
    threshold = gc.get_threshold()[0]
    if 0 < threshold < _POSTPONED:
        _usual = threshold
        gc.set_threshold(_POSTPONED)


def resume() -> None:
    if gc.get_threshold()[0] == _POSTPONED:
        gc.set_threshold(_usual)
