"""The pages about batches, imports and workflows."""

from functools import partial
from itertools import chain, islice, repeat
from typing import NamedTuple

from starlette.exceptions import HTTPException

from batchq.core.reporting.masking import MASK, has_masked_keys, is_secret_name, mask, mask_passwords
from batchq.dashboard.context import PAGE_SIZE, Context, Values
from batchq.dashboard.graph import lay_out
from batchq.dashboard.pages.jobs import waits_of
from batchq.dashboard.pages.table_problems import table_problems
from batchq.errors import QueueUnavailable
from batchq.features.feeds.record import FeedRecord, read_records
from batchq.features.feeds.status import FeedInfo, describe
from batchq.features.history import queries as runs
from batchq.features.imports.reports.queries import ImportRecord, ImportStats, find_import, list_imports, read_import
from batchq.features.imports.reports.tables import (
    FAILED_COLUMNS,
    csv_line,
    describe_missing_rows,
    failed_report,
    from_cell,
    highlights,
    is_duplicate,
    is_failed_removal,
    to_cell,
)
from batchq.features.workflows.queries import (
    WorkflowStats,
    blocked_after_running,
    find_workflow,
    list_steps,
    list_workflows,
    read_graph,
    step_jobs,
)

MAX_DOWNLOAD = 64 << 20
#: How many of a workflow's newest runs are read for the durations of its steps.
MAX_STEP_RUNS = 5000
#: How many of a file's columns the page of an import shows.
MAX_COLUMNS = 100


class ShownCells(NamedTuple):
    """The cells of a failed row: one for each column, then those that it has too many."""

    cells: list[str]
    extra: list[str]
    at_fault: set[int]
    is_removal: bool


def batches(context: Context) -> Values:
    found = context.each_queue(partial(context.store.batches, limit=context.number("skip") + PAGE_SIZE + 1))
    # This is the order within each queue, so merging the first rows of each gives the first rows of all.
    merged = sorted(chain(*found.values()), key=lambda one: (one.ended_ms or 2**53, one.id), reverse=True)
    values = context.paged(merged)
    # A batch counts only jobs, so it would hide the rejected rows of its import.
    imported = (read_import(context.store, one.queue, one.id) for one in values["rows"] if one.id.startswith("import-"))
    return values | {"_imports": {(one.queue, one.id): one for one in imported if one}}


def require_import(context: Context) -> ImportStats:
    if (found := find_import(context.store, context.required("id"))) is None:
        raise HTTPException(404, "This import does not exist, or has expired.")
    return found


def imports(context: Context) -> Values:
    """List the imports, or show the one with this `id` and its failed rows."""
    if "id" not in context.params:
        limit = context.number("skip") + PAGE_SIZE + 1
        found = context.each_queue(lambda queue: list_imports(context.store, [queue], limit))
        values = context.paged(sorted(chain(*found.values()), key=lambda one: -one.began_ms))
        values["_table_problems"] = table_problems(context, values["rows"])
        return values | {"_troubled_feeds": _troubled_feeds(context, values["rows"])}
    one, can_download = require_import(context), context.redactor.hook is None

    def read() -> Values:
        table = failed_report(context.store, one, rejected_cells=can_download)
        all_rows = list(table.rows)
        values = context.paged(all_rows)
        values["missing"] = describe_missing_rows(one, len(all_rows) - sum(map(is_duplicate, all_rows)))
        values["removals"] = sum(map(is_failed_removal, all_rows))
        rows = [_masked(one.record, table.header, row) for row in values["rows"]]
        return values | {"header": table.header, "rows": rows}

    failed = context.cached(("import", one.id, one.failed, context.number("skip")), read)
    return {
        "rows": [one],
        "failed": failed,
        "can_download": can_download,
        "next_page": failed["next_page"],
        "_cells": [_shown_cells(one.record, row) for row in failed["rows"]],
        "_max_columns": MAX_COLUMNS,
        "first_keys": one.record.first_keys if can_download else None,
        "_feed_id": _feed_id(one),
        "_table_problems": table_problems(context, [one]),
        "_troubled_feeds": _troubled_feeds(context, [one]),
    }


def _feed_id(found: ImportStats) -> str:
    return FeedRecord(found.source, found.job, *found.record.owner).id


def _troubled_feeds(context: Context, shown: list[ImportStats]) -> dict[str, FeedInfo]:
    """Return the feeds that need attention, by the id of their newest import here. A refused file has no import."""
    newest = {_feed_id(one): one.id for one in reversed(shown) if one.record.file}
    try:
        feeds = describe(context.store, read_records(context.store, list(newest)))
    except QueueUnavailable as error:
        context.unread["the list of feeds"] = error
        return {}
    return {newest[feed.id]: feed for feed in feeds if feed.needs_attention}


def _shown_cells(record: ImportRecord, row: list[str]) -> ShownCells:
    """Return a failed row's cells for display, and which are at fault.

    The row must be redacted already, so that a mark reveals nothing.
    """
    cells = row[len(FAILED_COLUMNS) :]
    width = len(record.columns)
    padded = cells[:width] + [""] * (width - len(cells))
    at_fault = highlights(record, row[1], cells) if cells else set()
    return ShownCells(padded[:MAX_COLUMNS], cells[width:], at_fault, is_failed_removal(row))


def _masked(record: ImportRecord, header: list[str], row: list[str]) -> list[str]:
    def mask_cell(column: str, cell: str) -> str:
        if cell and (is_secret_name(column) or is_secret_name(record.parameters.get(column))):
            return MASK
        is_json = column == "headers" or has_masked_keys(cell.encode(errors="replace"))
        value = from_cell(cell) if is_json else cell
        shown = mask({column: value})[column]
        return mask_passwords(cell if shown == value else to_cell(shown))

    return list(map(mask_cell, chain(header, repeat("")), row, strict=False))


def failed_rows(context: Context, *, as_xlsx: bool) -> bytes:
    """Return an import's failed rows as a CSV or XLSX file.

    The table must be exact to be imported again, so it is refused where it would have to be redacted.
    """
    found = require_import(context)
    advice = f"Use batchq imports {found.id} --failed FILE."
    if context.redactor.hook:
        raise HTTPException(403, f"This dashboard hides job data, so it offers no downloads. {advice}")
    table = failed_report(context.raw_store, found)
    size = 0

    def check(row: list[str]) -> list[str]:
        nonlocal size
        if _masked(found.record, table.header, row) != row:
            raise HTTPException(403, f"Line {row[0]} may contain a credential, which the dashboard hides. {advice}")
        if (size := size + len(csv_line(row))) > MAX_DOWNLOAD:
            raise HTTPException(400, f"The table is larger than {MAX_DOWNLOAD >> 20} MiB. {advice}")
        return row

    checked = table._replace(rows=map(check, table.rows))
    return b"".join(checked.xlsx() if as_xlsx else checked.csv())


def workflows(context: Context) -> Values:
    limit = context.number("skip") + PAGE_SIZE + 1
    found = context.each_queue(lambda queue: list(islice(list_workflows(context.store, queue), limit)))
    return context.paged(sorted(chain(*found.values()), key=lambda one: one.id, reverse=True))


def require_workflow(context: Context) -> WorkflowStats:
    flow = find_workflow(context.store, context.required("id"), context.params.get("queue"))
    if flow is None:
        raise HTTPException(404, "This workflow does not exist, or has expired.")
    return flow


def workflow(context: Context) -> Values:
    def read() -> Values:
        flow = require_workflow(context)
        store = context.store
        listed = list_steps(store, flow, state=context.params.get("state"), start=context.number("skip"))
        steps = list(islice(listed, PAGE_SIZE + 1))
        next_page = {"skip": steps.pop().index} if len(steps) > PAGE_SIZE else None
        jobs = map(context.redactor.job, step_jobs(store, flow, steps))
        wanted = runs.RunFilter(id_prefix=f"{flow.id}.", since_ms=flow.created_ms - 60_000)
        last_runs = {run.job_id: run for run in reversed(runs.find(store, wanted, MAX_STEP_RUNS))}
        enqueued_steps = [step for step in steps if step.state == "enqueued"]
        queued = [job for step in enqueued_steps if (job := store.get(step.queue, step.id))]
        waits = dict(zip((job.id for job in queued), waits_of(context, queued), strict=True))
        rows = [
            {
                "step": step,
                "job": job,
                "wait": waits.get(step.id),
                "run": (run := last_runs.get(step.id)) and context.redactor.run(run),
            }
            for step, job in zip(steps, jobs, strict=True)
        ]
        return {
            "flow": flow,
            "failures": list(islice(list_steps(store, flow, state="failed"), min(3, flow.counts["failed"]))),
            "rows": rows,
            "next_page": next_page,
            "_from_ms": min((run.started_ms - run.wait_ms for run in last_runs.values()), default=0),
            "_to_ms": max((run.ended_ms for run in last_runs.values()), default=0),
            "_have_run": blocked_after_running(store, flow, steps),
            "_graph": lay_out(list(read_graph(store, flow))),
        }

    return context.cached(("workflow", *context.params.items()), read)
