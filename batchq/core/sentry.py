"""Reports dead jobs to Sentry. Does nothing unless the application has initialised sentry-sdk 2.2 or later."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

_SCOPE = "_batchq_sentry_scope"


def is_active() -> bool:
    sdk = sys.modules.get("sentry_sdk")
    return sdk is not None and hasattr(sdk, "get_client") and hasattr(sdk, "last_event_id") and sdk.is_initialized()


@contextmanager
def job_scope(queue: str, handler: str) -> Iterator[None]:
    """Keep a job's tags, user and breadcrumbs apart from those of other jobs."""
    with sys.modules["sentry_sdk"].isolation_scope() as scope:
        scope.clear_breadcrumbs()
        _tag(scope, queue, handler)
        try:
            yield
        except BaseException as error:
            # A death is reported once the store confirms it. Other jobs may have run by then.
            vars(error)[_SCOPE] = scope
            raise


@contextmanager
def reporting(error: BaseException | None, keys: Mapping[str, Any]) -> Iterator[None]:
    """Wrap the logging of a death, so that Sentry gets one event whether or not it captures log records.

    By default, version 2 of the SDK turns error records into events and version 3 does not.
    """
    if not is_active():
        yield
        return
    sdk = sys.modules["sentry_sdk"]
    scope = (getattr(error, "__dict__", {}).get(_SCOPE) or sdk.Scope.get_isolation_scope()).fork()
    with sdk.scope.use_isolation_scope(scope):
        _tag(scope, keys["queue"], keys["handler"])
        scope.set_context("batchq", dict(keys))
        if error is None:
            scope.fingerprint = ["batchq", str(keys["handler"]), keys["exception"]]
        before = sdk.last_event_id()
        yield
        if sdk.last_event_id() != before:
            return
        if error is None:
            sdk.capture_message(f"Job {keys['handler']} died: {keys['exception']}: {keys['error']}", "error")
        else:
            sdk.capture_exception(error)


def _tag(scope: Any, queue: str, handler: str | None) -> None:
    scope.set_tag("batchq.queue", queue)
    scope.set_tag("batchq.handler", handler)
