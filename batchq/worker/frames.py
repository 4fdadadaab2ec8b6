"""Reads the calls that a running job is in, from another thread, and tells the application's from the others."""

import gc
import os
import site
import sysconfig
from functools import lru_cache
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import NamedTuple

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
_RESUMABLE = (CoroutineType, GeneratorType, AsyncGeneratorType)


class Call(NamedTuple):
    """It holds no frame, which would keep a job's variables alive."""

    function: str
    path: str
    line: int
    module: str

    @classmethod
    def of(cls, frame: FrameType) -> Call:
        code = frame.f_code
        return cls(code.co_name, code.co_filename, frame.f_lineno or 0, str(frame.f_globals.get("__name__")))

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


def running_calls(innermost: FrameType | None) -> list[Call]:
    """Return the calls of a thread's job, innermost first."""
    calls, frame = [], innermost
    while frame is not None and frame.f_code.co_filename not in _LOOPS:
        if frame.f_code.co_filename == _SYNC_WORKER:
            return []
        calls.append(Call.of(frame))
        frame = frame.f_back
    return calls


def awaiting_calls(awaitable: object) -> list[Call]:
    """Return the calls of a suspended coroutine, innermost first."""
    calls = []
    while awaitable is not None:
        frame, awaitable = _step_into(awaitable)
        if frame is not None and not frame.f_code.co_filename.startswith(_OWN):
            calls.append(Call.of(frame))
    return calls[::-1]


def _step_into(awaitable: object) -> tuple[FrameType | None, object]:
    """Return the frame of an awaitable, and what it awaits."""
    if type(awaitable) is CoroutineType:
        return awaitable.cr_frame, awaitable.cr_await
    if type(awaitable) is AsyncGeneratorType:
        return awaitable.ag_frame, awaitable.ag_await
    if type(awaitable) is GeneratorType:
        frame = awaitable.gi_frame
        if frame is not None and frame.f_code is timed.__code__:
            return None, frame.f_locals.get("awaitable")
        return frame, awaitable.gi_yieldfrom
    if type(awaitable).__name__ in ("async_generator_asend", "coroutine_wrapper"):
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
