"""`batchq dead`: dead jobs, grouped by error."""

import click

from batchq.admin.failures import FAILED, By, FailureGroup, group_failures
from batchq.cli.exits import flush, say
from batchq.cli.filters import JobFilterOptions, note_unexamined, takes_filter
from batchq.cli.output import Column, OutputTable, first_line, json_line, span
from batchq.cli.params import open_app, takes_json, takes_limit, takes_store
from batchq.core.formats.states import State
from batchq.core.reporting.masking import mask_text

#: The columns after the counts, for each way of grouping.
_COLUMNS = {
    "error": ("HANDLER", "QUEUE", "ERROR", "HOSTS", "LAST", "ERROR GROUP"),
    "job": ("HANDLER", "LATEST ERROR", "HOSTS", "LAST"),
    "queue": ("QUEUE", "LATEST ERROR", "HOSTS", "LAST"),
    "host": ("HOST", "LATEST ERROR", "LAST"),
}

#: The columns that need other than the default layout.
_SHAPED = {
    one.title: one
    for one in (
        Column("HOSTS", optional=1),
        Column("LAST", fixed=True),
        Column("ERROR GROUP", fixed=True),
    )
}


@click.command("dead")
@click.option(
    "--by", type=click.Choice(list(_COLUMNS)), default="error", show_default=True, help="How to group the jobs."
)
@click.option("--retrying", is_flag=True, help="Include failed jobs that will be retried.")
@takes_filter
@takes_limit(20, "Maximum number of rows; 0 for all.")
@takes_json
@takes_store
def dead(
    by: By, retrying: bool, chosen: JobFilterOptions, limit: int, as_json: bool, url: str | None, prefix: str | None
) -> None:
    """Summarize dead jobs by handler and error, most frequent first.

    Errors that differ only in numbers, ids, addresses and file names form one error group. Pass its id to `requeue`,
    `purge`, `jobs` or `export` with --error-group. --json prints one object per line.

    \b
    batchq dead                          which handler fails most, and how
    batchq dead --by host --since 1h     which host
    batchq dead --retrying               include jobs that will be retried
    batchq requeue --error-group 3f2a91bc
    batchq purge -s dead --error-group 3f2a91bc
    """
    with open_app(url, prefix, only_look=True, handlers=chosen.handlers) as app:
        chosen.note_unknown(app)
        now_ms = app.store.now_ms()
        scan = chosen.scan(app, FAILED if retrying else ["dead"], short_names=True)
        groups = group_failures(scan, by).groups
        note_unexamined(scan)
    shown = groups[:limit] if limit else groups
    if as_json:
        for one in shown:
            json_line(one.as_dict(), indent=False)
    elif shown:
        numbers = ("COUNT", *(("DEAD",) if retrying else ()))
        table = OutputTable(
            *(Column(title, right=True) for title in numbers),
            *(_SHAPED.get(title, Column(title)) for title in _COLUMNS[by]),
        )
        table.page(_row(one, by, now_ms, retrying=retrying) for one in shown)
    flush()
    if len(shown) < len(groups):
        say(f"batchq: {len(groups) - len(shown)} more rows; --limit 0 shows all")
    if not groups:
        say(f"batchq: no dead job{' or retry' if retrying else ''}{chosen.after_no}")


def _row(one: FailureGroup, by: str, now_ms: int, *, retrying: bool) -> tuple[str, ...]:
    error = first_line(mask_text(one.newest.failure))
    if by == "error" and len(one.messages) > 1:
        error = f"({len(one.messages):,} messages) {error}"
    cells = {
        "HANDLER": one.job,
        "QUEUE": one.queue,
        "HOST": one.host or "-",
        "ERROR": error,
        "LATEST ERROR": error,
        "HOSTS": _hosts(one),
        "LAST": f"{span(now_ms - one.last_ms)} ago",
        "ERROR GROUP": one.id,
    }
    counts = (f"{one.count:,}", *((f"{one.counts[State.DEAD]:,}",) if retrying else ()))
    return (*counts, *(cells[title] for title in _COLUMNS[by]))


def _hosts(one: FailureGroup) -> str:
    """Return the host's name if there is only one, and otherwise the number of hosts."""
    return next(iter(one.hosts), "-") if len(one.hosts) < 2 else f"{len(one.hosts)} hosts"
