"""Reads the stacks of a worker's threads, without changing what their jobs do.

A frame object that outlives its function keeps that function's variables, so a file without `with` would stay
unwritten. A thread can lose the GIL between any two lines of Python. Frames are therefore read only by iterators that
are written in C, which `list` runs to their end in one call.
"""

import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from importlib import import_module
from itertools import accumulate, chain, repeat, starmap, takewhile
from operator import attrgetter
from typing import Any

from batchq.worker.frames import Call

_PLACE, _GLOBALS = attrgetter("f_code.co_name", "f_code.co_filename", "f_lineno"), attrgetter("f_globals")

#: By thread. While a library such as Playwright runs another greenlet, the handler's calls are in this one.
_main_greenlets: dict[int, object] = {}


def register_thread() -> None:
    """Call this in each thread that will run handlers. Only a thread itself can find its greenlet."""
    if (greenlet := _installed_greenlet()) is not None:
        _main_greenlets[threading.get_ident()] = greenlet.getcurrent()


@cache
def _installed_greenlet() -> Any:
    """It is imported before the first job, because a handler may import its library while it runs."""
    with suppress(ImportError):
        return import_module("greenlet")
    return None


def calls_of_thread(thread: int) -> list[Call]:
    """Return all of a thread's calls, innermost first."""
    places = map(_PLACE, _frames_of(thread))
    modules = map(dict.get, map(_GLOBALS, _frames_of(thread)), repeat("__name__"))
    found = list(zip(places, modules, strict=False))
    return [Call(function, path, line or 0, str(module)) for (function, path, line), module in found]


def _frames_of(thread: int) -> Iterator[Any]:
    running = map(dict.get, starmap(sys._current_frames, [()]), [thread], strict=True)
    suspended = map(getattr, [_main_greenlets.get(thread)], ["gr_frame"], [None], strict=True)
    return chain(_with_callers(running), _with_callers(suspended))


def _with_callers(innermost: Iterator[Any]) -> Iterator[Any]:
    return takewhile(bool, accumulate(chain(innermost, repeat("f_back")), getattr))
