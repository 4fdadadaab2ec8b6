"""A handler's calls of `step`, `sleep` and `wait_for`, and the mistakes that could skip one."""

import asyncio
import inspect
import sys
import threading
from collections.abc import Callable, Coroutine, Generator, Iterable
from datetime import datetime
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import Any, NamedTuple

from batchq.core.formats.steps import NEVER_MS
from batchq.core.handlers.options import fire_ms_of
from batchq.core.util.clock import SYSTEM
from batchq.core.util.durations import Duration
from batchq.errors import ConfigError, milliseconds
from batchq.features.steps.journal import StepKey
from batchq.features.steps.saving import Misuse
from batchq.worker.caller import is_unstarted_generator


class Failure(NamedTuple):
    """A step that has raised in this attempt."""

    key: StepKey
    duration_ms: int
    error: Exception


class StepCall(NamedTuple):
    """A numbered call."""

    key: StepKey
    #: The thread or task that made it.
    caller: object
    #: The earlier failures that the handler has caught, as this call shows.
    caught: list[Failure]


#: The fields of an entry that say when its sleep or wait ends at the latest.
End = dict[str, Any]


def end_of_wait(timeout: Duration | None) -> End:
    return {"duration": None if timeout is None else min(checked(milliseconds, timeout, "timeout"), NEVER_MS)}


def end_of_sleep(duration: Duration | datetime) -> End:
    if not isinstance(duration, datetime):
        return {"duration": min(checked(milliseconds, duration, "sleep"), NEVER_MS)}
    until_ms = min(checked(fire_ms_of, duration, "sleep"), NEVER_MS)
    return {"duration": max(0, until_ms - SYSTEM.now_us() // 1000), "until": until_ms}


def checked[T](convert: Callable[[Any, str], T], argument: object, name: str) -> T:
    """Convert an argument of a call. A retry would pass the same one."""
    try:
        return convert(argument, name)
    except ConfigError as error:
        raise Misuse(str(error)) from None


def check_ran(key: StepKey, function: Callable[..., Any], result: object) -> None:
    """Raise if calling a step's function has not run its body."""
    if inspect.iscoroutine(result):
        result.close()
        raise Misuse(f"Step {key.label!r}: the function is async. Use `await job.astep(...)`.")
    if is_unstarted_generator(function, result):
        raise Misuse(f"Step {key.label!r} is a generator, so its body did not run. Use return instead of yield.")


def current_caller() -> object:
    """Return the current task, or else the current thread."""
    loop = asyncio._get_running_loop()
    return (loop and asyncio.current_task(loop)) or threading.current_thread()


def line_that_received(error: BaseException) -> str:
    return _first_line(walk_tb(error.__traceback__))


def _first_line(frames: Iterable[tuple[FrameType, int]]) -> str:
    """Return the first line that belongs neither to batchq nor to asyncio."""
    for frame, number in frames:
        if frame.f_globals.get("__name__", "").partition(".")[0] not in ("batchq", "asyncio"):
            return f"{frame.f_code.co_filename}:{number}"
    return "the handler"


class MustBeAwaited(Coroutine[Any, Any, Any]):
    """A coroutine that calls `on_drop` with the line that created it, if it is discarded before anything uses it."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], on_drop: Callable[[str], None]) -> None:
        self._coroutine, self._on_drop, self._is_used = coroutine, on_drop, False
        self._line = _first_line(walk_stack(sys._getframe()))

    def _use(self) -> Coroutine[Any, Any, Any]:
        self._is_used = True
        return self._coroutine

    def __await__(self) -> Generator[Any, None, Any]:
        return self._use().__await__()

    def send(self, value: Any) -> Any:
        return self._use().send(value)

    def throw(self, *error: Any) -> Any:
        return self._use().throw(*error)

    def close(self) -> None:
        self._use().close()

    def __bool__(self) -> bool:
        """Report a call that is tested before it was awaited.

        `if approved:` would otherwise take a wait for its answer.
        """
        if not self._is_used:
            self._on_drop(self._line)
        return self._is_used

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def __del__(self) -> None:
        if not self._is_used:
            self._coroutine.close()
            self._on_drop(self._line)
