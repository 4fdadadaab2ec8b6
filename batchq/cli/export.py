"""`batchq export`: writes jobs as lines that `batchq import --envelope` can read."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from batchq.cli.exits import flush, say
from batchq.cli.filters import JobFilterOptions, note_unexamined, takes_filter
from batchq.cli.output import json_line
from batchq.cli.params import STATES, open_app, takes_limit, takes_store
from batchq.client.jobs import Listing

if TYPE_CHECKING:
    from batchq.job import Job


@click.command("export")
@click.option("-s", "--state", type=click.Choice(STATES), required=True, help="Export jobs in this state.")
@takes_filter
@takes_limit(0)
@click.option(
    "--format",
    "format_",
    type=click.Choice(["ndjson"]),
    default="ndjson",
    help="Output format: one JSON object per line.",
)
@takes_store
def export(state: str, chosen: JobFilterOptions, limit: int, format_: str, url: str | None, prefix: str | None) -> None:
    """Write the jobs in one state, with their errors, to stdout as JSON lines.

    `batchq import --envelope` enqueues them again with the same ids, so a job that still exists or finished recently
    counts as a duplicate. Import with --new-ids to avoid that. Exporting deletes nothing; see `batchq purge`.

    \b
    batchq export --state dead --job deliver > dead.ndjson
    """
    count = 0
    with open_app(url, prefix, only_look=True, handlers=chosen.handlers) as app:
        chosen.note_unknown(app)
        scan = chosen.scan(app, [state])
        for one in Listing(scan, limit=limit or None):
            json_line(envelope(one), indent=False)
            count += 1
    flush()
    note_unexamined(scan)
    say(f"batchq: {count} jobs")


def envelope(job: Job) -> dict[str, Any]:
    """Return a job as an envelope, with its own options and its history."""
    own = {"max_attempts": job.max_attempts, "timeout": job.timeout_ms, "keep": job.keep_ms}
    return job.as_dict() | {name: value for name, value in own.items() if value is not None}
