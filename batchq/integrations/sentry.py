"""Gives each job a Sentry scope, and reports dead jobs. Needs an initialised sentry-sdk 2.2 or later."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from batchq.core.middleware import Invocation, Middleware, OutgoingJob
from batchq.integrations.opentelemetry import headers_of

_SCOPE = "_batchq_sentry_scope"

#: Sentry's trace headers, and their names in a job. OpenTelemetry has a `baggage` of its own.
_HEADERS = {"sentry-trace": "sentry-trace", "baggage": "sentry-baggage"}


def is_active() -> bool:
    sdk = sys.modules.get("sentry_sdk")
    return sdk is not None and hasattr(sdk, "get_client") and hasattr(sdk, "last_event_id") and sdk.is_initialized()


class SentryScope(Middleware):
    """Gives each handler call its own Sentry scope, in the trace that enqueued the job."""

    def before_enqueue(self, job: OutgoingJob) -> None:
        if headers := _trace_headers():
            job.fields["otel"] = job.fields.get("otel", {}) | headers

    def around_run(self, invocation: Invocation) -> AbstractContextManager[object]:
        headers = {} if invocation.spec.batch else headers_of(invocation.jobs[0].claim)
        return _job_scope(invocation.queue, invocation.name, headers)


def flushers() -> Iterator[Callable[[], object]]:
    """Yield the call that sends buffered events, if the SDK is loaded."""
    if sdk := sys.modules.get("sentry_sdk"):
        yield sdk.flush


def _trace_headers() -> dict[str, str]:
    """Return the headers that let a job continue the current trace."""
    headers = sys.modules["sentry_sdk"].Scope.get_current_scope().iter_trace_propagation_headers()
    return {_HEADERS[name]: value for name, value in headers if name in _HEADERS and value}


@contextmanager
def _job_scope(queue: str, handler: str, headers: Mapping[str, str]) -> Iterator[None]:
    """Keep a job's trace, tags, user and breadcrumbs apart from those of other jobs."""
    sdk = sys.modules["sentry_sdk"]
    with sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        _tag(scope, queue, handler)
        scope.set_new_propagation_context()
        if incoming := {name: headers[stored] for name, stored in _HEADERS.items() if stored in headers}:
            scope.generate_propagation_context(incoming)
        _use_trace_of(sdk, scope)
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
    own = getattr(error, "__dict__", {}).get(_SCOPE)
    scope = (own or sdk.Scope.get_isolation_scope()).fork()
    # sentry-sdk 2.2.0 does not copy this attribute to a forked scope.
    scope._last_event_id = None
    if own is None:
        scope.set_new_propagation_context()
    with sdk.scope.use_isolation_scope(scope):
        _use_trace_of(sdk, scope)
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


def _use_trace_of(sdk: Any, scope: Any) -> None:
    """Give the current scope the trace of this one.

    A trace on the current scope would hide that of the isolation scope.
    """
    sdk.Scope.get_current_scope()._propagation_context = scope._propagation_context


def _tag(scope: Any, queue: str, handler: str | None) -> None:
    scope.set_tag("batchq.queue", queue)
    scope.set_tag("batchq.handler", handler)
    if handler is not None:
        scope.set_transaction_name(handler, "task")
