"""How much CPU time does it take to load a CSV file into PostgreSQL, compared with other loaders?

The figures are the user and system time of every process but PostgreSQL, with start-up, and the peak memory of the
largest one. A bad row violates a CHECK constraint. Only batchq and pgloader load the rest of such a file.

batchq runs the manual's recipe. The clean and bad files have three columns. The wide and long files have 20, and differ
in the length of one. For those, the recipe gets annotations and `validate=True`, and the script converts the cells to
the same types. In the case `text`, the recipe has no annotations, and PostgreSQL parses the cells.

Needs PostgreSQL's server programs, and the `test` and `test-apps` extras. pgloader must be on PATH, and --python must
have pandas, SQLAlchemy, pyarrow and dlt[postgres]. A loader that is missing is reported and skipped.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import database_wide
import psutil
import rig

sys.path.insert(0, str(rig.HERE.parent))
from tests.docs.pages import DOCS, blocks
from tests.support import postgres

TABLE = "CREATE TABLE orders (number bigint PRIMARY KEY, customer text, total numeric CHECK (total >= 0))"
BAD_EVERY = 1000
#: The flags of each way to run batchq.
MODES = {"--pack": ["--pack"], "typed": ["--pack", "--types", "number:int,total:decimal?"], "unpacked": []}
WIDE_MODES = {"--pack": ["--pack"], "text": ["--pack"], "unpacked": []}
WIDE_FILES = ["wide", "long"]
FILES = ["clean", "bad", *WIDE_FILES]
#: A child inherits its parent's peak memory, so a small process starts the command and reports its usage.
METER = """
import os, sys
_, _, used = os.wait4(os.posix_spawnp(sys.argv[2], sys.argv[2:], os.environ), 0)
with open(sys.argv[1], "a") as file:
    print(used.ru_utime + used.ru_stime, used.ru_maxrss / (2**20 if sys.platform == "darwin" else 2**10), file=file)
"""


class Usage(NamedTuple):
    cpu_s: float
    memory_mib: float


def write_file(path: Path, rows: int) -> int:
    """Write the kind of file that the path names, and return the number of good rows."""
    if path.stem in WIDE_FILES:
        database_wide.write_file(path, rows, is_long=path.stem == "long")
        return rows
    bad = range(BAD_EVERY // 3, rows, BAD_EVERY) if path.stem == "bad" else range(0)
    with path.open("w") as file:
        file.write("number,customer,total\n")
        file.writelines(f"{n},Customer {n % 9973},{'-' * (n in bad)}{1 + n % 500}.{n % 100:02}\n" for n in range(rows))
    return rows - len(bad)


def start(folder: Path, *command: str, **env: str) -> psutil.Popen:
    with (folder / "log").open("a") as log:
        metered = [sys.executable, "-Sc", METER, "usage", *command]
        return psutil.Popen(metered, cwd=folder, env=os.environ | env, stdout=log, stderr=log)


def usages(folder: Path) -> list[Usage]:
    return [Usage(*map(float, line.split())) for line in (folder / "usage").read_text().splitlines()]


def write_app(folder: Path, path: Path, mode: str) -> str:
    """Put the app that loads this file into the folder, and return its name."""
    [recipe] = [block for block in blocks(DOCS / "import-database.md") if block.title == "warehouse.py"]
    text = database_wide.adapt(recipe.text, is_typed=mode != "text") if path.stem in WIDE_FILES else recipe.text
    (folder / recipe.title).write_text(text)
    return "warehouse:app"


def with_batchq(folder: Path, path: Path, url: str, mode: str, *flags: str) -> list[Usage]:
    """Return the usage of the importer, the pool and Redis."""
    env = {"BATCHQ_URL": url, "BATCHQ_APP": write_app(folder, path, mode)}
    if is_redis := url.startswith("redis:"):
        env["BATCHQ_SPOOL"] = str(folder / "fallback")
    served_s, batchq = rig.redis_cpu_s(url) if is_redis else 0, (sys.executable, "-m", "batchq")
    pool = start(folder, *batchq, "start", "-n", "1", "-q", "orders", **env)
    try:
        options = ("--job", "copy_orders", "--max-pending", "50000", "--follow", *flags)
        start(folder, *batchq, "import", str(path), *options, **env).wait()
    finally:
        for master in pool.children():
            master.terminate()
        pool.wait()
    if not is_redis:
        return usages(folder)
    return [*usages(folder), Usage(rig.redis_cpu_s(url) - served_s, rig.client(url).info()["used_memory_peak"] / 2**20)]


def with_peer(folder: Path, path: Path, name: str, python: str) -> list[Usage]:
    if name == "pgloader":
        url = "postgresql://{PGUSER}@{PGHOST}:{PGPORT}/{PGDATABASE}?tablename=orders".format_map(os.environ)
        layout = ("--type", "csv", "--with", "skip header = 1", "--with", "fields terminated by ','")
        start(folder, "pgloader", "--root-dir", str(folder), *layout, str(path), url).wait()
    else:
        if name == "script":
            python = sys.executable
            name = "wide_script" if path.stem in WIDE_FILES else name
        start(folder, python, str(rig.HERE / "database_peers.py"), name, str(path)).wait()
    return usages(folder)


def is_installed(name: str, python: str) -> bool:
    if name in ("pandas", "dlt"):
        return subprocess.run([python, "-c", f"import {name}"], capture_output=True, check=False).returncode == 0
    return name != "pgloader" or shutil.which(name) is not None


def compare(
    args: argparse.Namespace, database: postgres.Database, stores: dict[str, Callable[[], str]], path: Path
) -> None:
    """Run the loaders in turn, so that they meet the same load."""
    good = write_file(path, args.rows)
    table, flags = (database_wide.TABLE, WIDE_MODES) if path.stem in WIDE_FILES else (TABLE, MODES)
    peers = [
        name for name in args.peers if name not in MODES | WIDE_MODES and (path.stem != "bad" or name == "pgloader")
    ]
    modes = ["--pack", *(name for name in args.peers if name in flags)]
    runs: dict[tuple[str, str], list[list[Usage]]] = defaultdict(list)
    loaders = [(store, mode) for mode in modes for store in stores] + [("", name) for name in peers]
    for store, name in loaders * args.repeat:
        database.execute(f"DROP SCHEMA public CASCADE; CREATE SCHEMA public; {table}")
        folder = Path(tempfile.mkdtemp(dir=path.parent))
        if store:
            used = with_batchq(folder, path, stores[store](), name, *flags[name])
        else:
            used = with_peer(folder, path, name, args.python)
        if (loaded := database.execute("SELECT count(*) FROM orders")[0][0]) != good:
            sys.exit(f"{name} loaded {loaded} of {good} rows:\n{(folder / 'log').read_text()[-3000:]}")
        runs[store, name].append(used)
    print(f"\n{path.name}: {args.rows:,} rows, of which {args.rows - good:,} are bad")
    report(runs)


def report(runs: dict[tuple[str, str], list[list[Usage]]]) -> None:
    totals = {key: [sum(one.cpu_s for one in run) for run in repeats] for key, repeats in runs.items()}
    bases = {name: rig.middle(totals["", name]) for name in ("dlt", "pgloader", "script") if ("", name) in totals}
    for (store, name), seconds in totals.items():
        cpu_s, repeats = rig.middle(seconds), runs[store, name]
        memory = max(one.memory_mib for run in repeats for one in run)
        parts = zip(("importer", "pool", "Redis") if store else (), zip(*repeats, strict=True), strict=False)
        rig.row(
            store,
            f"batchq {name}" if store else name,
            f"{cpu_s:.1f} s ({min(seconds):.1f}-{max(seconds):.1f}), {memory:.0f} MiB",
            ", ".join(f"{cpu_s / base_s:.2f} x {base}" for base, base_s in bases.items()),
            ", ".join(f"{part} {rig.middle(one.cpu_s for one in used):.1f} s" for part, used in parts),
        )


def main() -> None:
    peers = ["script", "pgloader", "pandas", "dlt", "typed", "text", "unpacked"]
    args = rig.begin(
        __doc__,
        rows=rig.Option(500_000, 2000, "N", "rows in the file"),
        files=rig.Option(FILES, FILES, "KIND", "clean, bad (one row in 1,000), wide (20 typed columns) or long"),
        peers=rig.Option(
            peers,
            ["script"],
            "NAME",
            "other loaders; typed adds --types, text omits annotations, unpacked omits --pack",
        ),
        python=rig.Option(sys.executable, sys.executable, "PATH", "the interpreter that has pandas and dlt"),
    )
    if not set(args.files) <= set(FILES):
        sys.exit(f"Invalid --files. Choose from {', '.join(FILES)}.")
    args.python = os.path.abspath(args.python)
    if (programs := postgres.find_programs()) is None:
        sys.exit("PostgreSQL's initdb is neither on PATH nor in /usr/lib/postgresql.")
    for name in [name for name in args.peers if not is_installed(name, args.python)]:
        print(f"{name} is not installed")
        args.peers.remove(name)
    with ExitStack() as stack:
        database = stack.enter_context(postgres.serve(programs))
        os.environ |= database.env
        stores, folder = stack.enter_context(rig.stores(args)), stack.enter_context(tempfile.TemporaryDirectory())
        for kind in args.files:
            compare(args, database, stores, Path(folder, f"{kind}.csv"))


if __name__ == "__main__":
    main()
