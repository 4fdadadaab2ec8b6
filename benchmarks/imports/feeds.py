"""How much CPU time does a feed take, compared with --only-changed and with dlt's merge?

Each loader writes two files of three columns to PostgreSQL: a first one, and the next night's, in which 1% of the
records have changed and 0.1% have left. The keys are in no order. Only the feeds delete the records that have left.
batchq has one worker, and uses either `tables.register` or a batch handler with --pack.

The figures are the user and system time of every process but PostgreSQL, with start-up, and the peak memory of the
importer. PostgreSQL's own time follows them. Times and ratios are medians with their ranges.

Needs PostgreSQL's server programs, and the `test` and `test-apps` extras. --python must have pyarrow and dlt[postgres],
or dlt is skipped.
"""

import argparse
import os
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from imports.database import APP as TABLE_APP
from imports.database import (
    Run,
    Usage,
    is_installed,
    postgres,
    ratio_to,
    server_cpu_s,
    start,
    usages,
    with_batchq,
    with_range,
)
from support import rig

TABLE = "CREATE TABLE prices (sku text PRIMARY KEY, name text, price numeric)"
CHANGED_EVERY = 100
REMOVED_EVERY = 1000
NIGHTS = ("first file", "next night")
MODES = {
    "table": ["--job", "prices", "--key", "sku", "--on-removed", "prices:delete"],
    "key": ["--job", "save", "--pack", "--key", "sku", "--on-removed", "delete"],
    "only-changed": ["--job", "save", "--pack", "--only-changed"],
}
APP = """
from decimal import Decimal
from functools import cache

import psycopg

from batchq import App

app = App()
UPSERT = '''
    INSERT INTO prices SELECT * FROM unnest(%s::text[], %s::text[], %s::numeric[])
    ON CONFLICT (sku) DO UPDATE SET name = excluded.name, price = excluded.price
'''

@cache
def connect():
    return psycopg.connect(autocommit=True)

def row(sku: str, name: str, price: Decimal): ...

@app.job(batch=1000, signature=row, validate=True)
def save(jobs):
    connect().execute(UPSERT, [[job.kwargs[name] for job in jobs] for name in ("sku", "name", "price")])

@app.job
def delete(sku: str):
    connect().execute("DELETE FROM prices WHERE sku = %s", [sku])
"""
#: By store, loader and night.
Runs = dict[tuple[str, str, str], list[Run]]


def write_file(path: Path, rows: int, *, is_next: bool) -> None:
    with path.open("w") as file:
        file.write("sku,name,price\n")
        for number in range(rows):
            if is_next and number % REMOVED_EVERY == 1:
                continue
            price = 1000 if is_next and number % CHANGED_EVERY == 0 else 1 + number % 500
            file.write(f"SKU-{number * 2654435761 % 2**32:08X},Article {number % 9973},{price}.{number % 100:02}\n")


def with_dlt(folder: Path, path: Path, python: str) -> list[Usage]:
    start(folder, python, str(rig.ROOT / "imports" / "database_peers.py"), "dlt_merge", str(path)).wait()
    return usages(folder)[-1:]


def check_table(database: postgres.Database, rows: int, folder: Path, *, has_removed: bool) -> None:
    removed = len(range(1, rows, REMOVED_EVERY)) if has_removed else 0
    expected = (rows - removed, len(range(0, rows, CHANGED_EVERY)))
    [found] = database.execute("SELECT count(*), count(*) FILTER (WHERE price >= 1000) FROM prices")
    if found != expected:
        sys.exit(f"expected {expected} records and changes, found {found}:\n{(folder / 'log').read_text()[-3000:]}")


def compare(
    args: argparse.Namespace, database: postgres.Database, stores: dict[str, Callable[[], str]], root: Path
) -> Runs:
    """Run the loaders in turn, so that they meet the same load."""
    paths = {night: root / f"{night}.csv" for night in NIGHTS}
    for night, path in paths.items():
        write_file(path, args.rows, is_next=night != NIGHTS[0])
    loaders = [(store, mode) for store in stores for mode in args.modes]
    if is_installed("dlt", args.python):
        loaders.append(("", "dlt merge"))
    runs: Runs = defaultdict(list)
    for store, name in loaders * args.repeat:
        database.execute(f"DROP SCHEMA IF EXISTS public, public_staging CASCADE; CREATE SCHEMA public; {TABLE}")
        folder = Path(tempfile.mkdtemp(dir=root))
        url = stores[store]() if store else ""
        for night, path in paths.items():
            before_s = server_cpu_s(database)
            if store:
                app = TABLE_APP.format("prices") if name == "table" else APP
                used = with_batchq(folder, path, url, app, "--name", "prices", *MODES[name])
            else:
                used = with_dlt(folder, path, args.python)
            runs[store, name, night].append(Run(used, server_cpu_s(database) - before_s))
        check_table(database, args.rows, folder, has_removed=name in ("table", "key"))
    return runs


def report(runs: Runs) -> None:
    for key in sorted(runs, key=lambda key: NIGHTS.index(key[2])):
        store, name, night = key
        repeats = runs[key]
        memory = max(run.used[0].memory_mib for run in repeats)
        cells = [f"Python {with_range([run.cpu_s for run in repeats], 's')}"]
        cells.append(f"PostgreSQL {rig.middle(run.server_s for run in repeats):.1f} s")
        cells.append(f"importer {rig.middle(run.used[0].cpu_s for run in repeats):.1f} s, {memory:.0f} MiB")
        if store and (dlt := runs.get(("", "dlt merge", night))):
            cells.append(ratio_to("dlt", repeats, dlt))
        rig.row(store, f"{night}, {name}", *cells)


def main() -> None:
    args = rig.begin(
        __doc__,
        rows=rig.Option(1_000_000, 2000, "N", "rows in the first file"),
        modes=rig.Option(list(MODES), list(MODES), "MODE", "table, or key and only-changed with a batch handler"),
        python=rig.Option(sys.executable, sys.executable, "PATH", "the interpreter that has dlt"),
    )
    args.python = os.path.abspath(args.python)
    if (programs := postgres.find_programs()) is None:
        sys.exit("PostgreSQL's initdb is neither on PATH nor in /usr/lib/postgresql.")
    with ExitStack() as stack:
        database = stack.enter_context(postgres.serve(programs))
        os.environ |= database.env
        stores = stack.enter_context(rig.stores(args))
        report(compare(args, database, stores, Path(stack.enter_context(tempfile.TemporaryDirectory()))))


if __name__ == "__main__":
    main()
