"""`batchq spool accept`, `share`, `vacuum` and `sql`."""

import sqlite3
import sys
from collections.abc import Iterable, Iterator
from typing import Any

import click

from batchq.cli.exits import DONE, FAILED, flush, print_error
from batchq.cli.output import Column, OutputTable, json_line, write
from batchq.cli.params import configured, takes_json, takes_spool
from batchq.cli.spool.repair import open_database
from batchq.errors import SpoolError
from batchq.spool.disk import fs
from batchq.spool.disk.layout import Layout, prepare
from batchq.spool.disk.share import share as open_to
from batchq.spool.disk.share import unshare
from batchq.spool.tools.maintenance import QueryResult, ask
from batchq.spool.tools.maintenance import accept as take_back
from batchq.spool.tools.maintenance import vacuum as shrink


@click.command("accept")
@click.argument("names", metavar="FILE...", nargs=-1, required=True)
@takes_spool
def accept(names: tuple[str, ...], path: str | None) -> int:
    """Move corrected files from inbox/bad back to the inbox.

    A file that is still invalid stays in inbox/bad. The command then prints the reason and exits with 1.

    \b
    batchq spool accept 019abc...-orders.json
    """
    layout = Layout(fs.real_path(path or configured()))
    failed = False
    for name in names:
        try:
            jobs = take_back(layout, name)
        except SpoolError as error:
            failed = True
            print_error(str(error))
        else:
            write(f"{jobs} jobs from {name}\n")
    return FAILED if failed else DONE


@click.command("share")
@click.argument("group", metavar="GROUP", required=False)
@click.option("--off", is_flag=True, help="Restrict access to the owner again.")
@takes_spool
def share(group: str | None, off: bool, path: str | None) -> None:
    """Let the members of GROUP add jobs to the inbox, without any other access to the spool.

    They can create files in inbox/tmp and move them to inbox/new. If the pool runs as another user, the files must be
    group-readable (umask 027). Run this as root, or as the spool's owner if it belongs to GROUP.

    \b
    batchq spool share www-data
    cp job.json SPOOL/inbox/tmp/x && mv SPOOL/inbox/tmp/x SPOOL/inbox/new/
    """
    if (group is None) != off:
        raise click.UsageError("expected a GROUP, or --off")
    layout = prepare(fs.real_path(path or configured()), ledger=False)
    if group is None:
        unshare(layout)
        write(f"{layout.root}: only its owner has access\n")
    else:
        open_to(layout, group)
        write(f"{layout.root}: members of {group} may drop files into inbox/new\n")


@click.command("vacuum")
@takes_spool
@takes_json
def vacuum(path: str | None, as_json: bool) -> None:
    """Shrink the database by reclaiming the space of finished jobs.

    This is rarely needed, because new jobs reuse that space. It blocks enqueues and claims, for a few seconds per
    million jobs, and needs free disk space of twice the remaining data, partly in /var/tmp or SQLITE_TMPDIR.

    \b
    batchq spool vacuum
    """
    with open_database(path) as database:
        done = shrink(database)
    if as_json:
        json_line({"before": done.before, "after": done.after})
    else:
        write(f"{done.before / (1 << 20):.1f} MiB before, {done.after / (1 << 20):.1f} MiB after\n")


@click.command("sql")
@click.argument("statement", required=False)
@click.option("--write", "writes", is_flag=True, help="Allow statements that modify the database.")
@takes_spool
@takes_json
def sql(statement: str | None, writes: bool, path: str | None, as_json: bool) -> None:
    """Run an SQL STATEMENT on the spool database, or read semicolon-terminated statements from stdin.

    Unlike the SQLite shell, this command uses batchq's write lock. It is read-only without --write. With --write, each
    statement is a separate transaction; run `batchq spool check` afterwards to verify the counters. FORMAT.md describes
    the tables. --json prints one object per row.

    \b
    batchq spool sql "SELECT state, count(*) FROM job GROUP BY state"
    """
    with open_database(path) as database:
        for one in [statement] if statement is not None else _statements(sys.stdin):
            _show(ask(database, one, write=writes), as_json)
            flush()


def _statements(lines: Iterable[str]) -> Iterator[str]:
    gathered = ""
    for line in lines:
        gathered += line
        if sqlite3.complete_statement(gathered):
            yield gathered
            gathered = ""
    if gathered.strip():
        yield gathered


def _show(answer: QueryResult, as_json: bool) -> None:
    if not answer.columns:
        if not as_json:
            write(f"{answer.changed} rows changed\n")
        return
    if as_json:
        for row in answer.rows:
            json_line(dict(zip(answer.columns, map(_plain, row), strict=True)), indent=False)
        return
    table = OutputTable(*(Column(name, wrap=True) for name in answer.columns))
    table.page([list(map(_cell_text, row)) for row in answer.rows])


def _cell_text(value: object) -> str:
    return "" if value is None else str(_plain(value))


def _plain(value: Any) -> Any:
    return value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else value
