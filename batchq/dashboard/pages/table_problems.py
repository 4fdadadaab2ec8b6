"""Finds out why the rows of a table's import wait. A worker stores no cause, so the dashboard asks the database."""

import os
from collections.abc import Iterable
from functools import partial

from batchq.core.handlers.finding import Finding
from batchq.core.reporting.masking import mask_text
from batchq.dashboard.context import Context
from batchq.errors import BatchqError
from batchq.features.imports.reports.queries import ImportStats

#: Automatic refreshes share the result of a connection for this long.
_MAX_AGE_S = 30


def has_tables(context: Context) -> bool:
    registry = context.app.registry
    return any(registry.get(name).table for name in registry.names())


def table_problems(context: Context, imports: Iterable[ImportStats]) -> list[Finding]:
    """Return a problem for each table that cannot be used, and for which one of these imports has postponed rows."""
    if not has_tables(context):
        return []
    waiting = {one.job: one for one in imports if one.waiting and _has_delayed_jobs(context, one.queue)}
    problems = []
    for handler, found in waiting.items():
        if cause := context.cached(("table", handler), partial(_why_unusable, context, handler), _MAX_AGE_S):
            name = mask_text(os.path.basename(found.source))
            text = f"the rows of {name} are waiting, and the dashboard cannot use their table ({cause})"
            advice = "the rows run once the workers can use the table"
            problems.append(Finding("bad", "imports", text, advice, "unusable_table", found.queue, found.id))
    return problems


def _has_delayed_jobs(context: Context, queue: str) -> bool:
    """A worker postpones the rows that it cannot write. Until then, only this host may lack access to the table."""
    try:
        return bool(context.store.stats(queue).counts["delayed"])
    except BatchqError:
        return False


def _why_unusable(context: Context, handler: str) -> str:
    """Return the reason why a handler's table cannot be used, or an empty string."""
    registry = context.app.registry
    if handler not in registry or (table := registry.get(handler).table) is None:
        return ""
    return mask_text(table.why_unusable())
