"""Find the threads that the application has started."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Collection
from pathlib import Path

#: These packages restart their threads after a fork, and run no job code in them.
_SELF_MANAGED = ("sentry_sdk.", "opentelemetry.")


def app_threads() -> list[threading.Thread]:
    """Return the application's Python threads, without the main thread."""
    return [
        thread
        for thread in threading.enumerate()
        if thread is not threading.main_thread()
        and not thread.name.startswith("batchq-")
        and not _module_of(thread).startswith(_SELF_MANAGED)
    ]


def working_threads(background: Collection[threading.Thread]) -> list[str]:
    """Name the threads that may be running job code: busy executor threads, and any other not in `background`."""
    frames = sys._current_frames()
    names = []
    for thread in app_threads():
        if (frame := frames.get(thread.ident or 0)) is None:
            continue
        in_executor = _module_of(thread) == "concurrent.futures.thread"
        if frame.f_code.co_name != "_worker" if in_executor else thread not in background:
            names.append(thread.name)
    return names


def native_threads() -> list[str]:
    """Name the threads that extension modules have started. Finds none outside Linux."""
    # After a fork, the current thread's object may still have its parent's id.
    known = {str(threading.get_native_id()), *(str(thread.native_id) for thread in threading.enumerate())}
    names = []
    with contextlib.suppress(OSError):
        for task in Path("/proc/self/task").iterdir():
            if task.name not in known:
                with contextlib.suppress(OSError):
                    names.append((task / "comm").read_text(errors="replace").strip())
    # The allocator works without its background threads.
    return [name for name in names if name != "jemalloc_bg_thd"]


def _module_of(thread: threading.Thread) -> str:
    return getattr(getattr(thread, "_target", None), "__module__", None) or type(thread).__module__
