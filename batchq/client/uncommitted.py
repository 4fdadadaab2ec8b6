"""Finds the calls of `enqueue_on_commit` in a test that neither a commit nor a rollback follows.

pytest hides the log of a test that passes, so these become Python warnings.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from batchq.client.handle import Simulation


class _CallSite(NamedTuple):
    handler_name: str
    path: str
    line: int


#: For each open `app.testing()`, the calls that still wait. A session that is never closed has no event to report them.
_waiting: dict[Simulation | None, dict[object, _CallSite]] = {}


@contextmanager
def checking(harness: Simulation) -> Iterator[None]:
    """Warn of the calls that still wait at the end of the block."""
    _waiting[harness] = {}
    try:
        yield
    finally:
        for site in sorted(set(_waiting.pop(harness).values())):
            _warn(site)


def watch(harness: Simulation | None, handler_name: str, *, stacklevel: int) -> Callable[[], object] | None:
    """Record a call, and return the function to call at its commit or rollback. Return None outside a test."""
    calls = _waiting.get(harness)
    if calls is None:
        return None
    key, caller = object(), sys._getframe(stacklevel)
    calls[key] = _CallSite(handler_name, caller.f_code.co_filename, caller.f_lineno)
    return partial(calls.pop, key, None)


def _warn(site: _CallSite) -> None:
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
