"""How much CPU time does a feed take, compared with --only-changed and with dlt's merge?

Each loader writes two files of three columns to PostgreSQL: a first one, and the next night's, in which 1% of the
records have changed and 0.1% have left. The keys are in no order. Only the feed deletes the records that have left.
batchq uses a batch handler with --pack, and one worker.

The figures are the user and system time of every process but PostgreSQL, with start-up, and the peak memory of the
importer. Needs PostgreSQL's server programs, and the `test` and `test-apps` extras. --python must have pyarrow and
dlt[postgres], or dlt is skipped.
"""

import argparse
import os
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import rig
from database import Usage, is_installed, postgres, start, usages

TABLE = "CREATE TABLE prices (sku text PRIMARY KEY, name text, price numeric)"
CHANGED_EVERY = 100
REMOVED_EVERY = 1000
NIGHTS = ("first file", "next night")
MODES = {"--only-changed": ["--only-changed"], "--key": ["--key", "sku", "--on-removed", "delete"]}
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
#: By store, loader and night, the usage of each process in each run. The importer comes first.
Runs = dict[tuple[str, str, str], list[list[Usage]]]


def write_file(path: Path, rows: int, *, is_next: bool) -> None:
    with path.open("w") as file:
        file.write("sku,name,price\n")
        for number in range(rows):
            if is_next and number % REMOVED_EVERY == 1:
                continue
            price = 1000 if is_next and number % CHANGED_EVERY == 0 else 1 + number % 500
            file.write(f"SKU-{number * 2654435761 % 2**32:08X},Article {number % 9973},{price}.{number % 100:02}\n")


def with_batchq(folder: Path, path: Path, url: str, flags: list[str]) -> list[Usage]:
    """Return the usage of the importer, the pool and Redis."""
    (folder / "prices.py").write_text(APP)
    env = {"BATCHQ_URL": url, "BATCHQ_APP": "prices:app"}
    if is_redis := url.startswith("redis:"):
        env["BATCHQ_SPOOL"] = str(folder / "fallback")
    served_s = rig.redis_cpu_s(url) if is_redis else 0
    batchq = (sys.executable, "-m", "batchq")
    pool = start(folder, *batchq, "start", "-n", "1", **env)
    try:
        options = ("--job", "save", "--name", "prices", "--pack", "--max-pending", "50000", "--follow", *flags)
        start(folder, *batchq, "import", str(path), *options, **env).wait()
    finally:
        for master in pool.children():
            master.terminate()
        pool.wait()
    redis = [Usage(rig.redis_cpu_s(url) - served_s, 0)] if is_redis else []
    return [*usages(folder)[-2:], *redis]


def with_dlt(folder: Path, path: Path, python: str) -> list[Usage]:
    start(folder, python, str(rig.HERE / "database_peers.py"), "dlt_merge", str(path)).wait()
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
    loaders = [(store, mode) for store in stores for mode in MODES]
    if is_installed("dlt", args.python):
        loaders.append(("", "dlt merge"))
    runs: Runs = defaultdict(list)
    for store, name in loaders * args.repeat:
        database.execute(f"DROP SCHEMA IF EXISTS public, public_staging CASCADE; CREATE SCHEMA public; {TABLE}")
        folder = Path(tempfile.mkdtemp(dir=root))
        url = stores[store]() if store else ""
        for night, path in paths.items():
            used = with_batchq(folder, path, url, MODES[name]) if store else with_dlt(folder, path, args.python)
            runs[store, name, night].append(used)
        check_table(database, args.rows, folder, has_removed=name == "--key")
    return runs


def report(runs: Runs) -> None:
    importer_s = {key: rig.middle(run[0].cpu_s for run in repeats) for key, repeats in runs.items()}
    total_s = {key: rig.middle(sum(one.cpu_s for one in run) for run in repeats) for key, repeats in runs.items()}
    for key in sorted(runs, key=lambda key: NIGHTS.index(key[2])):
        store, name, night = key
        seconds = [run[0].cpu_s for run in runs[key]]
        memory = max(run[0].memory_mib for run in runs[key])
        cells = [f"importer {importer_s[key]:.1f} s ({min(seconds):.1f}-{max(seconds):.1f}), {memory:.0f} MiB"]
        if name == "--key":
            cells.append(f"{importer_s[key] / importer_s[store, '--only-changed', night]:.2f} x --only-changed")
        cells.append(f"in all {total_s[key]:.1f} s")
        if store and (dlt_s := total_s.get(("", "dlt merge", night))):
            cells.append(f"{total_s[key] / dlt_s:.2f} x dlt")
        rig.row(store, f"{night}, {name}", *cells)


def main() -> None:
    args = rig.begin(
        __doc__,
        rows=rig.Option(1_000_000, 2000, "N", "rows in the first file"),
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
