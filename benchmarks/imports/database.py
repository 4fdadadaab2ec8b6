"""How much CPU time does it take to load a file into PostgreSQL, compared with other loaders?

The figures are the user and system time of every process but PostgreSQL, with start-up, and the peak memory of the
largest one. PostgreSQL's own time follows them. Times and ratios are medians with their ranges. batchq runs
`tables.register` with one worker.

The narrow file has three columns. The wide one has 20, and the others are variants of it: one has a long column, one
is German, one is a workbook, in one 1% of the rows violate a CHECK constraint, and during one the worker is killed.
polars also loads the workbook. Only batchq loads the other three, and it is compared with the other loaders' time for
the wide file.

Needs PostgreSQL's server programs, and the `test` and `test-apps` extras. pgloader must be on PATH, and --python must
have pandas, SQLAlchemy, polars, fastexcel, psycopg, pyarrow and dlt[postgres]. A loader that is missing is reported and
skipped.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from imports import database_wide
from support import rig

sys.path.insert(0, str(rig.ROOT.parent))
from tests.support import postgres

TABLE = "CREATE TABLE orders (number bigint PRIMARY KEY, customer text, total numeric CHECK (total >= 0))"
FOR_ALL = ["narrow", "wide", "long"]
#: The files that no other loader reads.
AS_WIDE = ["german", "bad", "killed"]
FILES = [*FOR_ALL, "xlsx", *AS_WIDE]
#: What each loader needs in --python.
MODULES = {"pandas": "pandas", "polars": "polars, fastexcel, psycopg", "dlt": "dlt"}
APP = "from batchq import App, tables\napp = App()\ntables.register(app, {!r}, where={{}})\n"
#: Kills the worker once, in the transaction of its first pack.
KILL = """
import os
from batchq.tables.writer import Writer

def copy(self, text, copy=Writer.copy):
    copy(self, text)
    if not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)

Writer.copy = copy
"""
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


class Run(NamedTuple):
    #: That of each process. An importer comes first.
    used: list[Usage]
    server_s: float

    @property
    def cpu_s(self) -> float:
        return sum(one.cpu_s for one in self.used)


#: By store and loader.
type Runs = dict[tuple[str, str], list[Run]]


def write_file(path: Path, rows: int) -> int:
    """Write the kind of file that the path names, and return the number of good rows."""
    if path.stem != "narrow":
        return database_wide.write_file(path, rows)
    with path.open("w") as file:
        file.write("number,customer,total\n")
        file.writelines(f"{n},Customer {n % 9973},{1 + n % 500}.{n % 100:02}\n" for n in range(rows))
    return rows


def server_cpu_s(database: postgres.Database) -> float:
    """Return PostgreSQL's time so far. That of a connection is added to the server's when it has ended."""
    [(pid,)] = database.execute("SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
    server = psutil.Process(psutil.Process(pid).ppid())
    while True:
        time.sleep(0.2)
        with suppress(psutil.NoSuchProcess):
            return sum(sum(one.cpu_times()[:4]) for one in (server, *server.children()))


def start(folder: Path, *command: str, **env: str) -> psutil.Popen:
    with (folder / "log").open("a") as log:
        metered = [sys.executable, "-Sc", METER, "usage", *command]
        return psutil.Popen(metered, cwd=folder, env=os.environ | env, stdout=log, stderr=log)


def usages(folder: Path) -> list[Usage]:
    return [Usage(*map(float, line.split())) for line in (folder / "usage").read_text().splitlines()]


def with_batchq(folder: Path, path: Path, url: str, app: str, *flags: str) -> list[Usage]:
    """Return the usage of the importer, the pool and Redis. `app` is the text of the app's module."""
    (folder / "loading.py").write_text(app)
    env = {"BATCHQ_URL": url, "BATCHQ_APP": "loading:app"}
    if is_redis := url.startswith("redis:"):
        env["BATCHQ_SPOOL"] = str(folder / "fallback")
    served_s, batchq = rig.redis_cpu_s(url) if is_redis else 0, (sys.executable, "-m", "batchq")
    pool = start(folder, *batchq, "start", "-n", "1", **env)
    try:
        start(folder, *batchq, "import", str(path), "--max-pending", "50000", "--follow", *flags, **env).wait()
    finally:
        for master in pool.children():
            master.terminate()
        pool.wait()
    used = usages(folder)[-2:]
    if is_redis:
        used.append(Usage(rig.redis_cpu_s(url) - served_s, rig.client(url).info()["used_memory_peak"] / 2**20))
    return used


def with_peer(folder: Path, path: Path, name: str, python: str) -> list[Usage]:
    if name == "pgloader":
        url = "postgresql://{PGUSER}@{PGHOST}:{PGPORT}/{PGDATABASE}?tablename=orders".format_map(os.environ)
        layout = ("--type", "csv", "--with", "skip header = 1", "--with", "fields terminated by ','")
        start(folder, "pgloader", "--root-dir", str(folder), *layout, str(path), url).wait()
    else:
        if name == "script":
            python = sys.executable
            name = name if path.stem == "narrow" else "wide_script"
        start(folder, python, str(rig.ROOT / "imports" / "database_peers.py"), name, str(path)).wait()
    return usages(folder)


def is_installed(name: str, python: str) -> bool:
    if name in MODULES:
        command = [python, "-c", f"import {MODULES[name]}"]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0
    return name != "pgloader" or shutil.which(name) is not None


def compare(
    args: argparse.Namespace, database: postgres.Database, stores: dict[str, Callable[[], str]], path: Path
) -> Runs:
    """Run the loaders in turn, so that they meet the same load."""
    good = write_file(path, args.rows)
    table = TABLE if path.stem == "narrow" else database_wide.TABLE
    app = APP.format("orders") + (KILL if path.stem == "killed" else "")
    runs: Runs = defaultdict(list)
    peers = [name for name in args.peers if path.stem in FOR_ALL or (name, path.stem) == ("polars", "xlsx")]
    loaders = [(store, "batchq") for store in stores] + [("", name) for name in peers]
    for store, name in loaders * args.repeat:
        database.execute(f"DROP SCHEMA public CASCADE; CREATE SCHEMA public; {table}")
        folder, before_s = Path(tempfile.mkdtemp(dir=path.parent)), server_cpu_s(database)
        if store:
            used = with_batchq(folder, path, stores[store](), app, "--job", "orders")
        else:
            used = with_peer(folder, path, name, args.python)
        runs[store, name].append(Run(used, server_cpu_s(database) - before_s))
        if (loaded := database.execute("SELECT count(*) FROM orders")[0][0]) != good:
            sys.exit(f"{name} loaded {loaded} of {good} rows:\n{(folder / 'log').read_text()[-3000:]}")
    print(f"\n{path.name}: {args.rows:,} rows, of which {args.rows - good:,} are bad")
    return runs


def with_range(values: Sequence[float], unit: str, digits: int = 1) -> str:
    return f"{rig.middle(values):.{digits}f} {unit} ({min(values):.{digits}f}-{max(values):.{digits}f})"


def ratio_to(name: str, ours: list[Run], theirs: list[Run]) -> str:
    return with_range([one.cpu_s / other.cpu_s for one, other in zip(ours, theirs, strict=True)], f"x {name}", 2)


def report(runs: Runs, compared: Runs) -> None:
    peers = {name: repeats for (store, name), repeats in compared.items() if not store}
    for (store, name), repeats in runs.items():
        memory = max(one.memory_mib for run in repeats for one in run.used)
        cells = [f"{with_range([run.cpu_s for run in repeats], 's')}, {memory:.0f} MiB"]
        cells.append(f"PostgreSQL {rig.middle(run.server_s for run in repeats):.1f} s")
        if store:
            by_process = zip(*(run.used for run in repeats), strict=True)
            parts = zip(("importer", "pool", "Redis"), by_process, strict=False)
            cells.append(", ".join(f"{part} {rig.middle(one.cpu_s for one in used):.1f} s" for part, used in parts))
            cells += [ratio_to(peer, repeats, theirs) for peer, theirs in peers.items()]
        rig.row(store, name, *cells)


def main() -> None:
    args = rig.begin(
        __doc__,
        rows=rig.Option(200_000, 2000, "N", "rows in the file"),
        files=rig.Option(FILES, FILES, "KIND", ", ".join(FILES)),
        peers=rig.Option(["script", "pgloader", "pandas", "polars", "dlt"], ["script"], "NAME", "other loaders"),
        python=rig.Option(sys.executable, sys.executable, "PATH", "the interpreter that has pandas, polars and dlt"),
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
        results: dict[str, Runs] = {}
        for kind in args.files:
            results[kind] = compare(
                args, database, stores, Path(folder, f"{kind}.{'xlsx' if kind == 'xlsx' else 'csv'}")
            )
            report(results[kind], results.get("wide" if kind in AS_WIDE else kind, {}))


if __name__ == "__main__":
    main()
