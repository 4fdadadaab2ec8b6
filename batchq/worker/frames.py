"""Finds the calls that belong to a running job, and tells the application's from the others."""

import gc
import os
import site
import sys
import sysconfig
from collections.abc import Iterable
from functools import lru_cache
from operator import attrgetter
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, NamedTuple

from batchq.core.jobs.attempt import Prepared
from batchq.worker.cpu import timed

#: A longer name of a function or a file is cut at its start.
MAX_NAME = 40

_WORKER = os.path.dirname(__file__)
_OWN = os.path.join(os.path.dirname(_WORKER), "")
#: The frames from these files outwards belong to no job. They include the program that started the pool.
_LOOPS = frozenset(os.path.join(_WORKER, name) for name in ("runner.py", "batch_runner.py", "concurrent.py"))
#: This file calls a handler only through a runner. Its other calls, such as those after a timeout, are no job's.
_SYNC_WORKER = os.path.join(_WORKER, "sync.py")
#: A name in angle brackets is that of a frozen module, or of generated code such as SQLAlchemy's wrappers.
_LIBRARIES = ("<", *(os.path.join(path, "") for path in (sysconfig.get_path("stdlib"), *site.getsitepackages())))
#: The attributes with the frame of each kind of awaitable, and with what it awaits.
_RESUMABLE: dict[type, tuple[str, str]] = {
    CoroutineType: ("cr_frame", "cr_await"),
    AsyncGeneratorType: ("ag_frame", "ag_await"),
    GeneratorType: ("gi_frame", "gi_yieldfrom"),
}
_FACTS = ("f_code.co_name", "f_code.co_filename", "f_lineno", "f_globals")
#: Each of these reads a frame in one C call, for the reason that `batchq.worker.threads` gives.
_READERS = {
    kind: attrgetter(awaited, *(f"{frame}.{fact}" for fact in _FACTS)) for kind, (frame, awaited) in _RESUMABLE.items()
}


class Call(NamedTuple):
    """It holds no frame, which would keep a job's variables alive."""

    function: str
    path: str
    line: int
    module: str

    @property
    def dotted_name(self) -> str:
        return _valid(f"{self.module[-MAX_NAME:]}.{self.function[-MAX_NAME:]}")

    def __str__(self) -> str:
        return label(self.function, self.path, str(self.line))


@lru_cache(1024)
def label(function: str, path: str, lines: str) -> str:
    return _valid(f"{function[-MAX_NAME:]} ({os.path.basename(path)[-MAX_NAME:]}:{lines})")


def _valid(text: str) -> str:
    # A file's name can have bytes that are not UTF-8.
    return text.encode(errors="replace").decode()


def running_calls(calls_of_thread: Iterable[Call]) -> list[Call]:
    """Return the calls of a thread's job, innermost first."""
    calls = []
    for call in calls_of_thread:
        if call.path in _LOOPS:
            break
        if call.path == _SYNC_WORKER:
            return []
        calls.append(call)
    return calls


def awaiting_calls(awaitable: object) -> list[Call]:
    """Return the calls of a suspended coroutine, innermost first."""
    calls = []
    while awaitable is not None:
        try:
            call, awaitable = _step_into(awaitable)
        except AttributeError:
            # It has ended, and so has no frame.
            break
        if call is not None and not call.path.startswith(_OWN):
            calls.append(call)
    return calls[::-1]


def _step_into(awaitable: Any) -> tuple[Call | None, object]:
    """Return the call of an awaitable, and what it awaits."""
    kind = type(awaitable)
    if kind is GeneratorType and awaitable.gi_code is timed.__code__:
        return None, awaitable.gi_frame.f_locals.get("awaitable")
    if read := _READERS.get(kind):
        awaited, function, path, line, names = read(awaitable)
        return Call(function, path, line or 0, str(names.get("__name__"))), awaited
    if kind.__name__ in ("async_generator_asend", "coroutine_wrapper"):
        # `async for` and `__await__` wrap their generator or coroutine in an object without attributes.
        return None, next((one for one in gc.get_referents(awaitable) if type(one) in _RESUMABLE), None)
    return None, None


def module_of(job: Prepared) -> str:
    return str(getattr(job.spec.function, "__module__", ""))


def split_calls(calls: list[Call], handler_module: str) -> tuple[list[Call], Call | None]:
    """Return the application's calls, and the innermost call if it is a library's. batchq's own are left out.

    The handler's package counts as the application even if it is installed. A job with none of its calls, such as a
    webhook delivery, has those of its libraries instead.
    """
    package = handler_module.partition(".")[0]
    foreign = [call for call in calls if not call.path.startswith(_OWN)]
    own = [call for call in foreign if call.module.partition(".")[0] == package or not _is_library(call.path)]
    if not own:
        return foreign, None
    return own, None if foreign[0] is own[0] else foreign[0]


@lru_cache(1024)
def _is_library(path: str) -> bool:
    return path.startswith(_LIBRARIES) or "/site-packages/" in path


def module_at(path: str) -> str:
    """Return the name of the module in a file, for a stack that has only paths."""
    folder = max((one for one in sys.path if path.startswith(os.path.join(one, ""))), key=len, default="")
    relative = os.path.relpath(path, folder) if folder else os.path.basename(path)
    return relative.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
