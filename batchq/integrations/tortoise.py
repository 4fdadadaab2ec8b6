"""Tortoise ORM keeps its connections in a context variable since 1.0, so only the task that opened them has them."""

import sys
from contextvars import Context


def adopt_connections(context: Context) -> None:
    """Give the current context the connections that a start hook has opened in another.

    No other variable is copied, because jobs would then share a session that each should create for itself.
    """
    module = sys.modules.get("tortoise.context")
    if module is None:
        return
    connections = context.run(module.get_current_context)
    # With Tortoise's global fallback, jobs already have them, and their own `Tortoise.init` leaves them open.
    if connections is None or connections is module.get_current_context():
        return
    # Entering them with `with` would replace the token that the hook's own block needs to exit.
    for variable, value in context.items():
        if value is connections:
            variable.set(value)
