"""`batchq jobs`: lists, searches and counts jobs."""

import json
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice

import click

from batchq.admin.backlog import count_by
from batchq.admin.search import exact_first, find_named
from batchq.app import App
from batchq.cli.exits import flush, say
from batchq.cli.filters import JobFilterOptions, note_unexamined, takes_filter
from batchq.cli.output import Column, OutputTable, clean, first_line, json_line, on_terminal, shorten, span
from batchq.cli.params import STATES, open_app, single_option, takes_json, takes_limit, takes_store
from batchq.client.jobs import Listing
from batchq.client.scan import Scan
from batchq.client.wait_reasons import WaitReason, explain_waits
from batchq.core.reporting.excerpts import excerpt
from batchq.core.reporting.masked_jobs import mask_job
from batchq.core.reporting.masking import hide_arguments, mask_text
from batchq.core.reporting.selection import Outline
from batchq.core.reporting.status import describe_status
from batchq.job import Job

#: The number of rows that are printed at a time.
PAGE = 100
#: The command that shows each kind of thing that a search finds besides jobs.
_COMMANDS = {
    "queue": "jobs -q {id}",
    "batch": "batch {id}",
    "workflow": "workflow {id}",
    "schedule": "schedules show {id}",
}


@click.command("jobs")
@single_option("-s", "--state", type=click.Choice(STATES), help="Only jobs in this state.")
@click.option(
    "--by",
    metavar="KEY",
    help="Count jobs by handler, group, sequence, status, arg:KEYWORD or arg:POSITION. "
    "By default, it counts the backlog, or the delayed jobs for status.",
)
@click.option("--newest", is_flag=True, help="List dead jobs, newest first across queues.")
@takes_filter
@takes_limit(100)
@takes_json
@takes_store
def jobs(
    state: str | None,
    by: str | None,
    newest: bool,
    chosen: JobFilterOptions,
    limit: int,
    as_json: bool,
    url: str | None,
    prefix: str | None,
) -> None:
    """List jobs by queue and state, in the order in which they will run or have finished, and say why they wait.

    Completed jobs are listed only while they are retained. --search lists exact matches first, except with --newest
    or --json. --json prints one object per line.

    \b
    batchq jobs --state dead --job deliver --error timeout --since 1h
    batchq jobs --search 4711             part of an id, name or argument
    batchq jobs --by arg:tenant           which tenant floods the queue
    batchq jobs --waits-for approval      which orders wait for an approval
    batchq jobs --by status               how many sleep, wait or are parked
    batchq jobs --due 1h                  what is due in the next hour
    batchq jobs --state pending -n 1      the oldest job of each priority
    """
    state = _implied_state(state, by, chosen, newest=newest)
    if state is None and by:
        chosen = chosen._replace(what=replace(chosen.what, suspended=False))
    handlers = "read" if by and by.startswith("arg:") else chosen.handlers
    with open_app(url, prefix, only_look=True, handlers=handlers) as app:
        chosen.note_unknown(app)
        all_states = STATES if by is None else ("pending", "delayed")
        scan = chosen.scan(app, [state] if state else all_states, short_names=True)
        if by is None:
            shown, more = _print_jobs(scan, limit or None, newest=newest, as_json=as_json)
        else:
            shown, more = _print_counts(scan, by, limit or None, as_json=as_json)
        flush()
        note_unexamined(scan)
        if more:
            say(f"batchq: there are more than {limit}; --limit 0 lists all")
        elif not shown:
            say(f"batchq: no {f'{state} ' if state else ''}job{chosen.after_no}")
        if chosen.what.search:
            note_named(app, chosen.what.search, scan.queues)


def _implied_state(state: str | None, by: str | None, chosen: JobFilterOptions, *, newest: bool) -> str | None:
    """Return the one state that the options can match, or None if there are several."""
    if newest:
        if by or state not in (None, "dead"):
            raise click.UsageError("--newest lists dead jobs, so it cannot be combined with --by or another state")
        return "dead"
    if state is not None:
        return state
    what = chosen.what
    asks_for_status = what.status or what.waits_for or by == "status"
    if what.due_ms is not None or what.suspended or asks_for_status:
        return "delayed"
    return None


def note_named(app: App, text: str, queues: Sequence[str]) -> None:
    """Name the first few queues, batches, workflows and schedules that match a text."""
    for one in [one for one in find_named(app.store, text, queues) if one.kind in _COMMANDS][:10]:
        command = _COMMANDS[one.kind].format(id=shlex.quote(one.id))
        say(clean(f"batchq: the {one.kind} {one.name or one.id!r} matches; see `batchq {command}`"))


def _print_counts(scan: Scan, by: str, limit: int | None, *, as_json: bool) -> tuple[int, bool]:
    """Return the number of rows that were printed, and whether there are more."""
    rows, now_ms = count_by(scan, by).rows, scan.store.now_ms()
    shown = rows[:limit]
    if as_json:
        for one in shown:
            json_line(one._asdict(), indent=False)
    elif shown:
        OutputTable(Column("JOBS", right=True), Column("OLDEST", right=True), Column(by.upper())).page(
            (f"{one.jobs:,}", span(now_ms - one.oldest_ms), "-" if one.value is None else mask_text(one.value))
            for one in shown
        )
    return len(shown), len(shown) < len(rows)


def _print_jobs(scan: Scan, limit: int | None, *, newest: bool, as_json: bool) -> tuple[int, bool]:
    """Return the number of jobs that were printed, and whether there are more."""
    # With a filter, a small limit would make the listing read small pages.
    wanted = limit + 1 if limit and not scan.selection else None

    def read() -> Iterator[Job]:
        return scan.newest_dead(PAGE) if newest else Listing(scan, limit=wanted)

    search = scan.selection.search
    keeps_order = as_json or newest
    found = exact_first(read, search, _note_partly_ranked) if search and not keeps_order else read()
    now_ms, count = scan.store.now_ms(), 0
    # Scripts may depend on the columns that a pipe gets.
    is_terminal = on_terminal()
    table = OutputTable(
        Column("ID", fixed=True),
        Column("QUEUE"),
        Column("HANDLER" if is_terminal else "JOB"),
        Column("STATE", fixed=True),
        Column("ATTEMPT", right=True, optional=3),
        Column("PRI", right=True, optional=1),
        Column("AGE", right=True, optional=2),
        Column("STATUS"),
        *([Column("ARGUMENTS")] if is_terminal else []),
    )
    for page in _pages(islice(found, limit)):
        if as_json:
            for job in page:
                json_line(hide_arguments(job).as_dict(), indent=False)
        else:
            pairs = zip(page, explain_waits(scan.store, page), strict=True)
            table.page(_row(job, wait, now_ms, with_arguments=is_terminal) for job, wait in pairs)
        count += len(page)
    return count, next(found, None) is not None


def _note_partly_ranked(count: int) -> None:
    say(f"batchq: exact matches come first only among the first {count:,} matches; --arg finds one exact value")


def _pages(found: Iterator[Job]) -> Iterator[list[Job]]:
    while page := list(islice(found, PAGE)):
        yield page


def _row(job: Job, wait: WaitReason | None, now_ms: int, *, with_arguments: bool) -> tuple[str, ...]:
    age, status = span(now_ms - job.enqueued_ms), _status(job, wait, now_ms)
    state = shorten(describe_status(job) or job.state, 30)
    cells = (job.id, job.queue, job.job, state, str(job.attempt), str(job.priority), age, status)
    return (*cells, _arguments(mask_job(job))) if with_arguments else cells


def _arguments(job: Job) -> str:
    values = [json.dumps(value, ensure_ascii=False) for value in excerpt(job.args)]
    values += [f"{name}={json.dumps(value, ensure_ascii=False)}" for name, value in excerpt(job.kwargs).items()]
    return shorten(" ".join(values), 40)


def _status(job: Job, wait: WaitReason | None, now_ms: int) -> str:
    error = first_line(mask_text(Outline.of(job).failure)) if job.errors else ""
    if wait:
        if error and job.attempt and job.waits_for is None:
            return f"{wait.text} Last error: {error}"
        return wait.text
    match job.state:
        case "dead":
            return f"{span(now_ms - job.since_ms)} ago, {job.reason}" + (f": {error}" if error else "")
        case "active":
            return f"{job.worker}{', cancelled' if job.cancel else ''}"
        case _:
            return f"kept for {span(job.since_ms - now_ms)}"
