"""Flush logging, Sentry and OpenTelemetry in a process that exits without the interpreter's shutdown."""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
from collections.abc import Callable, Iterable, Iterator

from batchq.core.clock import monotonic

_PROVIDERS = {
    "opentelemetry.trace": "get_tracer_provider",
    "opentelemetry.metrics": "get_meter_provider",
    "opentelemetry.logs": "get_logger_provider",
    "opentelemetry._logs": "get_logger_provider",
}


def drop_inherited_records() -> None:
    """Empty the log buffers after a fork, or every worker would write the master's records again."""
    if module := sys.modules.get("logging.handlers"):
        for handler in _handlers():
            if isinstance(handler, module.BufferingHandler):
                handler.buffer.clear()


def flush(seconds: float) -> bool:
    """Send buffered data. Returns whether that finished in time."""
    start = monotonic()
    # Logging goes first, because its handlers may feed the others.
    threads = _start([_flush_logging])
    threads[0].join(seconds / 2)
    threads += _start(_exporters())
    for thread in threads:
        thread.join(start + seconds - monotonic())
    return not any(thread.is_alive() for thread in threads)


def _start(calls: Iterable[Callable[[], object]]) -> list[threading.Thread]:
    """Use one thread per call, so that an unreachable service does not delay the others."""
    threads = [threading.Thread(target=call, name="batchq-flush", daemon=True) for call in calls]
    for thread in threads:
        thread.start()
    return threads


def _exporters() -> Iterator[Callable[[], object]]:
    if sentry := sys.modules.get("sentry_sdk"):
        yield sentry.flush
    for module, getter in _PROVIDERS.items():
        get_provider = getattr(sys.modules.get(module), getter, None)
        # Only the SDK's providers buffer anything.
        if get_provider is not None and hasattr(provider := get_provider(), "force_flush"):
            yield provider.force_flush


def _handlers() -> list[logging.Handler]:
    """Return all handlers, newest first, so that a buffer comes before its target."""
    references = reversed(logging._handlerList)  # type: ignore[attr-defined]
    return [handler for reference in references if (handler := reference()) is not None]


def _flush_logging() -> None:
    if module := sys.modules.get("logging.handlers"):
        for thread in threading.enumerate():
            owner = getattr(getattr(thread, "_target", None), "__self__", None)
            if owner is not None and isinstance(owner, module.QueueListener):
                owner.stop()
    for handler in _handlers():
        with contextlib.suppress(Exception):
            handler.flush()
