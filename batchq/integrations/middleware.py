"""The built-in middleware. Each is used only once the application has set up the library that it supports."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager

from batchq.core.middleware import Invocation, Middleware, OutgoingJob
from batchq.integrations import django_db, sentry, sqlalchemy_db, tracing
from batchq.job import Claim


class Integrations:
    """An application may set up a library late: in a start hook, or even in a handler."""

    def __init__(self, *, closes_connections: bool) -> None:
        self._closes_connections = closes_connections
        self._tracing: Middleware | None = None
        self._sentry: Middleware | None = None
        self._django: Middleware | None = None
        self._sqlalchemy: Middleware | None = None

    @property
    def middleware(self) -> list[Middleware]:
        return [one for one in (self._sentry, self._tracing, self._django, self._sqlalchemy) if one is not None]

    def detect(self, claims: Sequence[Claim]) -> bool:
        """Look for newly loaded libraries. Returns whether `middleware` has changed."""
        changed = False
        if self._tracing is None and tracing.is_needed(claims):
            self._tracing, changed = tracing.Tracing(), True
        if self._sentry is None and "sentry_sdk" in sys.modules and sentry.is_active():
            self._sentry, changed = SentryScope(), True
        if self._django is None and "django.db" in sys.modules and self._closes_connections and django_db.is_loaded():
            self._django, changed = django_db.DjangoConnections(), True
        if self._sqlalchemy is None and "sqlalchemy" in sys.modules and sqlalchemy_db.is_loaded():
            self._sqlalchemy, changed = sqlalchemy_db.SqlAlchemyTransactions(), True
        return changed


def enqueue_middleware() -> tuple[Middleware, ...]:
    """Return the middleware that stores the caller's trace in a new job."""
    found: tuple[Middleware, ...] = (tracing.Tracing(),) if tracing.has_context() else ()
    return (*found, SentryScope()) if "sentry_sdk" in sys.modules and sentry.is_active() else found


class SentryScope(Middleware):
    """Gives each handler call its own Sentry scope, in the trace that enqueued the job."""

    def before_enqueue(self, job: OutgoingJob) -> None:
        if headers := sentry.trace_headers():
            job.fields["otel"] = job.fields.get("otel", {}) | headers

    def around_run(self, invocation: Invocation) -> AbstractContextManager[object]:
        headers = {} if invocation.spec.batch else tracing.headers_of(invocation.jobs[0].claim)
        return sentry.job_scope(invocation.queue, invocation.name, headers)
