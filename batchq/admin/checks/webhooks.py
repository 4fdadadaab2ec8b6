"""The check of pools that deliver webhooks, for `batchq doctor`."""

from __future__ import annotations

from collections.abc import Iterator

from batchq.admin.checks.inspection import Inspection
from batchq.core.handlers.finding import Finding


def few_slots(inspection: Inspection) -> Iterator[Finding]:
    """Report the running pools that one slow endpoint can fill. Only a pool knows the flags that it was given."""
    for master in inspection.masters:
        for problem in master.get("few_slots", ()):
            text = f"queue {problem['queue']}, pid {master.get('pid')} on {master.get('host')}: {problem['why']}"
            yield Finding("warn", "workers", text, problem["advice"])
