"""Reports calls of `enqueue_on_commit` that neither a commit nor a rollback follows, as Python warnings.

The log alone is not enough. pytest hides that of a test that passes, and Flask-DebugToolbar that of a request's end.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import NamedTuple

from batchq.client.handle import Simulation


class CallSite(NamedTuple):
    handler_name: str
    path: str
    line: int


#: For each open `app.testing()`, the calls that still wait. A session that is never closed has no event to report them.
_waiting: dict[Simulation | None, dict[object, CallSite]] = {}


@contextmanager
def checking(harness: Simulation) -> Iterator[None]:
    """Warn of the calls that still wait at the end of the block."""
    _waiting[harness] = {}
    try:
        yield
    finally:
        for site in sorted(set(_waiting.pop(harness).values())):
            _warn(site)


def call_site(handler_name: str, *, stacklevel: int) -> CallSite:
    """Return the place that a warning will show."""
    caller = sys._getframe(1)
    for _ in range(stacklevel - 1):
        # A call from C code, such as that of an exit handler, has fewer frames.
        caller = caller.f_back or caller
    return CallSite(handler_name, caller.f_code.co_filename, caller.f_lineno)


def watch(harness: Simulation | None, site: CallSite) -> Callable[[], object] | None:
    """Record a call, and return the function to call at its commit or rollback. Return None outside a test."""
    calls = _waiting.get(harness)
    if calls is None:
        return None
    key = object()
    calls[key] = site
    return partial(calls.pop, key, None)


@cache
def warn_once(site: CallSite) -> None:
    """Warn of a discarded job outside a test, unless this process has already warned of the same place."""
    _warn(site)


def _warn(site: CallSite) -> None:
    warning = RuntimeWarning(
        f"No commit followed enqueue_on_commit, so a job of {site.handler_name} was not enqueued. Commit that session "
        "after the call, or use enqueue if the data is already committed. If the job should be discarded, as after an "
        "exception, call rollback() before closing the session."
    )
    try:
        warnings.warn_explicit(warning, RuntimeWarning, site.path, site.line)
    except RuntimeWarning:
        # The program may have meant to discard the job, so this must not fail a suite that turns warnings into errors.
        warnings.showwarning(warning, RuntimeWarning, site.path, site.line)
