"""Tortoise ORM keeps its connections in a context variable since 1.0, so only the task that opened them has them."""

from __future__ import annotations

import sys
from contextvars import Context


def adopt_connections(context: Context) -> None:
    """Give the current context the connections that a start hook has opened in another.

    No other variable is copied, because jobs would then share a session that each should create for itself.
    """
    for variable, value in context.items():
        if variable.name == "tortoise_context" and not _is_current(value):
            variable.set(value)


def _is_current(connections: object) -> bool:
    """With Tortoise's global fallback, jobs already have them, and their own `Tortoise.init` leaves them open."""
    module = sys.modules.get("tortoise.context")
    return module is not None and module.get_current_context() is connections
