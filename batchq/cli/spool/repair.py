"""`batchq spool check`, `dump`, `load` and `salvage`."""

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import click

from batchq.cli.exits import DONE, FAILED, OutputFailed, flush, say
from batchq.cli.output import clean, json_line, write
from batchq.cli.params import configured, takes_json, takes_spool
from batchq.core.util.clock import SYSTEM
from batchq.errors import StoreUnavailable
from batchq.spool import inbox
from batchq.spool.disk import fs
from batchq.spool.disk.database import FileDatabase
from batchq.spool.tools.check import check as check_spool
from batchq.spool.tools.check import is_healthy
from batchq.spool.tools.dump import dump as lines
from batchq.spool.tools.dump import load as load_lines
from batchq.spool.tools.salvage import salvage as save


@contextmanager
def open_database(path: str | None, *, make: bool = False) -> Iterator[FileDatabase]:
    """Open a spool's database. Raises StoreUnavailable if there is none, unless `make` is set."""
    where = path or configured()
    database = FileDatabase(where, clock=SYSTEM, durability="power", make=make)
    try:
        if database.is_absent:
            raise StoreUnavailable(f"spool: {database.layout.root}: expected a spool with a database, found none")
        yield database
    finally:
        database.close()


#: The JSON output keeps the released names.
_LEVELS = {"mendable": "repairable", "mended": "repaired"}


@click.command("check")
@takes_spool
@click.option("--repair", is_flag=True, help="Repair problems that can be fixed automatically.")
@click.option("--quick", is_flag=True, help="Run a faster, less thorough database check.")
@takes_json
def check(path: str | None, repair: bool, quick: bool, as_json: bool) -> int:
    """Check a spool's location, permissions, files, database, counters, inbox and free disk space.

    The spool can be in use. A `note` is informational, a `repairable` problem can be fixed with --repair, and a
    `fault` needs manual repair. Exits with 0 if no problems remain, 1 if some do, and 4 if there is no spool.

    \b
    batchq spool check
    batchq spool check --repair
    """
    where = path or configured()
    found = check_spool(where, repair=repair, quick=quick)
    well = is_healthy(found)
    if as_json:
        json_line({"path": where, "well": well, "findings": [{"level": one.level, "text": one.text} for one in found]})
    else:
        for one in found:
            write(f"{_LEVELS.get(one.level, one.level):<10}  {clean(one.text)}\n")
        write("no problems remain\n" if well else "")
    flush()
    is_repairable = any(one.level == "mendable" for one in found)
    if not well and not repair and is_repairable:
        say("batchq: run with --repair to fix the problems marked repairable")
    return DONE if well else FAILED


@click.command("dump")
@takes_spool
def dump(path: str | None) -> None:
    """Write the spool database to stdout as JSON lines: all jobs, totals, idempotency keys and leases.

    The dump is a consistent snapshot, even if the spool is in use. You can edit it, and restore it with `batchq spool
    load`. Inbox files are not included.

    \b
    batchq spool dump > all.ndjson
    """
    with open_database(path) as database:
        _out(lines(database))
    flush()
    if jobs := inbox.census(fs.real_path(path or configured())).jobs:
        say(f"batchq: warning: the dump leaves out {jobs} jobs in the inbox. Let a pool take them, and dump again.")


def _out(lines: Iterable[bytes]) -> None:
    if sys.stdout is None:
        raise OutputFailed("stdout is closed: cannot write the output")
    sys.stdout.flush()
    for line in lines:
        sys.stdout.buffer.write(line)


@click.command("load")
@click.argument("file", type=click.File("rb"))
@click.option("--spool", "path", metavar="PATH", required=True, help="The new spool: a directory without jobs.")
@takes_json
def load(file: Iterable[bytes], path: str, as_json: bool) -> None:
    """Create a spool database from a FILE written by `batchq spool dump`. Use - for stdin.

    The load is atomic. Counters are rebuilt, so you can edit or remove lines first.

    \b
    batchq spool load all.ndjson --spool ./new
    batchq spool dump | grep -v broken | batchq spool load - --spool ./new
    """
    with open_database(path, make=True) as database:
        jobs = load_lines(database, file)
    if as_json:
        json_line({"path": path, "jobs": jobs})
    else:
        write(f"{jobs} jobs\n")


@click.command("salvage")
@click.argument("new", metavar="NEW")
@takes_spool
@takes_json
def salvage(new: str, path: str | None, as_json: bool) -> int:
    """Recover the readable data of a damaged database into a new spool in the directory NEW.

    First stop everything that uses the damaged spool, which is left unchanged. Counters are rebuilt and inbox files are
    copied. Jobs for which only the id survives are listed. Exits with 1 if anything was unreadable.

    \b
    batchq spool salvage ./new
    """
    found = save(path or configured(), new)
    if as_json:
        lost = [{"queue": queue, "id": id} for queue, id in found.lost]
        json_line({"path": new, "jobs": found.jobs, "lost": lost, "torn": found.torn})
    else:
        write(f"{found.jobs} jobs saved in {new}\n")
        for queue, id in found.lost:
            write(f"lost  {clean(queue)}  {clean(id)}\n")
    if found.torn:
        say(
            f"batchq: only partly readable: {', '.join(found.torn)}; check the result with `batchq spool check "
            f"--spool {new}`"
        )
        return FAILED
    return DONE
