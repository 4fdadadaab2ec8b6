"""The built-in middleware of an enqueue. It is apart from that of workers, so that a first send imports less."""

import sys

from batchq.core.jobs.middleware import Middleware
from batchq.integrations import opentelemetry, sentry


def enqueue_middleware() -> tuple[Middleware, ...]:
    """Return the middleware that stores the caller's trace in a new job."""
    found: tuple[Middleware, ...] = (opentelemetry.Tracing(),) if opentelemetry.has_context() else ()
    return (*found, sentry.SentryScope()) if "sentry_sdk" in sys.modules and sentry.is_active() else found
