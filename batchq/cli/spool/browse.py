"""`batchq spool ls` and `cat`."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

import click

from batchq.cli.exits import DONE, FAILED, flush, print_error
from batchq.cli.output import Column, OutputTable, clean, json_line, span, write
from batchq.cli.params import STATES, configured, takes_json, takes_spool
from batchq.client.jobs import find_job
from batchq.core.formats.states import State
from batchq.errors import ConfigError, SpoolError, StoreUnavailable
from batchq.job import Job
from batchq.spool import SpoolStore
from batchq.spool.disk import fs
from batchq.spool.disk.layout import Layout
from batchq.spool.tools.maintenance import FOLDERS, content, files, inbox_line

#: Jobs that are read at a time.
PAGE = 100


@click.command("ls")
@click.argument("place", metavar="[PLACE]", default="")
@takes_spool
@takes_json
def ls(place: str, path: str | None, as_json: bool) -> None:
    """List the contents of a spool, or of a PLACE in it: `inbox/new`, `inbox/bad`, `<queue>` or `<queue>/<state>`.

    \b
    batchq spool ls
    batchq spool ls mail/dead
    batchq spool ls inbox/bad
    """
    with _open_existing(path) as store:
        entries = _entries(store, place.strip("/"))
        if as_json:
            for name, size, age in entries:
                json_line({"path": name, "size": size, "age": age}, indent=False)
        else:
            table = OutputTable(Column("PATH", wrap=True), Column("SIZE", right=True), Column("AGE", right=True))
            page: list[tuple[str, str, str]] = []
            for entry in entries:
                page.append(entry)
                if len(page) == PAGE:
                    table.page(page)
                    page = []
            table.page(page)
    flush()


@contextmanager
def _open_existing(path: str | None) -> Iterator[SpoolStore]:
    """Open an existing spool for reading. Raises StoreUnavailable if there is none."""
    where = path or configured()
    if not fs.is_there(fs.real_path(where)):
        raise StoreUnavailable(f"spool: {where}: expected a spool, found nothing there")
    store = SpoolStore(where, make=False)
    try:
        yield store
    finally:
        store.close()


def _entries(store: SpoolStore, place: str) -> Iterator[tuple[str, str, str]]:
    """Yield (path, size, age) for each entry at a location. Raises ConfigError for an unknown location."""
    layout = Layout(store.path)
    match place.split("/") if place else []:
        case []:
            yield from _totals(store, layout)
        case ["inbox"]:
            for folder in FOLDERS:
                yield from _entries(store, f"inbox/{folder}")
        case ["inbox", folder] if folder in FOLDERS:
            for file in files(layout, folder):
                yield file.path, str(file.size), span(store.now_ms() - file.modified_ms)
        case [queue] if queue in store.queues():
            for state in STATES:
                yield from _entries(store, f"{queue}/{state}")
        case [queue, state] if queue in store.queues() and state in STATES:
            for job in _jobs(store, queue, state):
                yield f"{queue}/{state}/{job.id}", job.job, span(store.now_ms() - job.enqueued_ms)
        case _:
            raise ConfigError(
                f"{place!r:.200}: no such location; use inbox/<{'|'.join(FOLDERS)}>, <queue> or "
                f"<queue>/<{'|'.join(STATES)}>"
            )


def _totals(store: SpoolStore, layout: Layout) -> Iterator[tuple[str, str, str]]:
    """Yield an entry for each folder of the inbox, and for each state of each queue."""
    for folder in FOLDERS:
        yield f"inbox/{folder}/", f"{sum(1 for _ in files(layout, folder))} files", ""
    for queue in store.queues():
        for state, n in store.stats(queue).counts.items():
            yield f"{queue}/{state}/", f"{n} jobs", ""


def _jobs(store: SpoolStore, queue: str, state: str) -> Iterator[Job]:
    cursor = ""
    while True:
        page = store.jobs(queue, State(state), cursor=cursor, limit=PAGE)
        yield from page.jobs
        cursor = page.cursor
        if not cursor:
            return


@click.command("cat")
@click.argument("places", metavar="PATH...", nargs=-1, required=True)
@takes_spool
def cat(places: tuple[str, ...], path: str | None) -> int:
    """Print inbox files unchanged, or jobs in the inbox file format.

    PATH is a path from `batchq spool ls` or a job id. Exits with 1 if any is not found.

    \b
    batchq spool cat inbox/bad/019abc...-orders.json
    batchq spool cat mail/dead/01h2x...
    """
    failed = False
    with _open_existing(path) as store:
        for place in places:
            if place.startswith("inbox/"):
                try:
                    data = content(Layout(store.path), place)
                except SpoolError as error:
                    failed = True
                    print_error(str(error))
                    continue
            else:
                job = _job_at(store, place)
                if job is None:
                    failed = True
                    print_error(f"{clean(place):.200}: no such job; `batchq spool ls` lists the spool's contents")
                    continue
                data = inbox_line(job) + b"\n"
            write("")
            sys.stdout.flush()
            sys.stdout.buffer.write(data)
            sys.stdout.buffer.flush()
    return FAILED if failed else DONE


def _job_at(store: SpoolStore, place: str) -> Job | None:
    """Return the job at a path such as QUEUE/STATE/ID, in which the queue and the state are optional."""
    parts = place.split("/", 2)
    if len(parts) == 3 and parts[1] in STATES:
        # This is a path from `ls`, whose queue and id may be named like a state.
        names = [parts[0], parts[2]]
    else:
        names = [part for part in parts if part not in STATES]
    *queue, job_id = names or parts[-1:]
    if not job_id.isprintable():
        return None
    return find_job(store, job_id, queue[0] if queue else None)
