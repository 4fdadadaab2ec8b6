"""`batchq imports`: lists imports, and follows or cancels one."""

from collections.abc import Iterator
from typing import Any

import click

from batchq.app import App
from batchq.cli.exits import DONE, FAILED, flush, print_error, say
from batchq.cli.import_.progress import choose_display, feed_counts
from batchq.cli.import_.report import check_output, write_reports
from batchq.cli.import_.wait import wait
from batchq.cli.output import Column, OutputTable, fields, json_line, span
from batchq.cli.params import open_app, takes_json, takes_limit, takes_store
from batchq.core.util.clock import SYSTEM
from batchq.errors import StoreError
from batchq.features.imports.reports.overview import describe, overview
from batchq.features.imports.reports.queries import ImportStats, cancel_import, find_import, list_imports
from batchq.features.imports.stored.state import default_folder

_COUNTS = ("rows", "rejected", "waiting", "completed", "dead")
_FEED_COUNTS = ("new", "changed", "removed", "replaced")


@click.command("imports")
@click.argument("import_id", metavar="[ID]", required=False)
@click.option("--follow", is_flag=True, help="Wait for the import's jobs. Exit with 1 if any row has failed.")
@click.option("--failed", metavar="FILE", help="Write the rows that failed to this xlsx or CSV file.")
@click.option("--results", metavar="FILE", help="Write the completed rows and their results to this xlsx or CSV file.")
@click.option("--cancel", is_flag=True, help="Stop the import and cancel its unfinished jobs.")
@click.option("--state-dir", metavar="DIR", help="Where this host's import state is.  [default: SPOOL.imports]")
@takes_limit(100)
@takes_json
@takes_store
def imports(
    import_id: str | None, state_dir: str | None, limit: int, url: str | None, prefix: str | None, **flags: Any
) -> int:
    """List the imports of all hosts with their rejected, waiting, completed and dead rows, or act on one.

    To resume a stopped import, run its command again. --json prints one object per line.

    \b
    batchq imports
    batchq imports import-5f0c2a91b7de --follow --failed failed.xlsx
    """
    has_action = any(value for name, value in flags.items() if name != "as_json")
    if has_action and import_id is None:
        raise click.UsageError("Name the import. `batchq imports` lists their ids", click.get_current_context())
    with open_app(url, prefix, only_look=True) as app:
        if import_id is not None:
            return _act_on_import(app, import_id, state_dir, **flags)
        _list(app, state_dir, limit or 2**31, as_json=flags["as_json"])
    return DONE


def _act_on_import(
    app: App,
    import_id: str,
    state_dir: str | None,
    *,
    follow: bool,
    failed: str | None,
    results: str | None,
    cancel: bool,
    as_json: bool,
) -> int:
    check_output(failed, "--failed")
    check_output(results, "--results")
    if (found := find_import(app.store, import_id)) is None:
        print_error(f"There is no import {import_id!r:.60} in this store. `batchq imports` lists their ids.")
        return FAILED
    if cancel:
        say(f"batchq: cancelled {cancel_import(app.store, found)} jobs")
    key = found.queue, found.id
    is_clean = True
    if follow:
        display = choose_display(as_json=as_json)
        is_clean = wait(app.producer, [key], {}, display, as_json=as_json)
    found = find_import(app.store, import_id, [found.queue]) or found
    if as_json and not follow:
        json_line(describe(found))
    elif not follow:
        fields(_shown_fields(found))
    write_reports(app.producer, found, failed, results, state_dir or default_folder(app.settings))
    return DONE if is_clean else FAILED


def _shown_fields(found: ImportStats) -> Iterator[tuple[str, str]]:
    for name, value in found.as_dict().items():
        if name in ("feed", "replaced") and not value:
            continue
        if name == "feed":
            yield name, feed_counts(value)
        elif name != "part" and not name.endswith("_ms"):
            yield name, str(value)


def _list(app: App, state_dir: str | None, limit: int, *, as_json: bool) -> None:
    folder = state_dir or default_folder(app.settings)
    try:
        stored = list_imports(app.store, app.store.queues(), limit)
    except StoreError as error:
        say(f"batchq: warning: showing only what this host has read, because the store cannot be read: {error}")
        stored = []
    found = overview(stored, folder)[:limit]
    if as_json:
        for one in found:
            json_line(one, indent=False)
    elif found:
        _print_table(found)
    flush()
    if not found:
        say(f"batchq: no imports found in the store or in {folder}")


def _print_table(found: list[dict[str, Any]]) -> None:
    now_ms = SYSTEM.now_us() // 1000
    feed_names = _FEED_COUNTS if any(one.get("feed") for one in found) else ()
    table = OutputTable(
        Column("ID", fixed=True),
        Column("FILE"),
        Column("STATE", fixed=True),
        Column("READ", right=True, optional=2),
        *(Column(name.upper(), right=True) for name in _COUNTS),
        *(Column(name.upper(), right=True) for name in feed_names),
        Column("UPDATED", fixed=True, optional=1),
    )
    table.page(
        (
            one["id"] or "-",
            one["source"],
            one["status"],
            "-" if one["part"] is None else f"{one['part']:.0%}",
            *(f"{one[name]:,}" if name in one else "-" for name in _COUNTS),
            *(f"{one['feed'][name]:,}" if one.get("feed") else "-" for name in feed_names),
            f"{span(now_ms - one['updated_ms'])} ago",
        )
        for one in found
    )
