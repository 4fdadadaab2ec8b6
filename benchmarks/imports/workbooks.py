"""How much CPU time does it take to import an xls workbook, compared with a script?

The workbook has six columns: two of text, two of numbers, a date and a boolean. batchq enqueues a job for each row,
for a handler with annotations. The script reads the same values with xlrd, and pushes them to a Redis list as JSON,
1,000 at a time. The figures include start-up and the CPU time of Redis. The two take turns.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from datetime import date, timedelta
from pathlib import Path

import xlwt

from batchq import App
from imports.conversion import children_cpu_s
from support import rig

APP = """
from datetime import date
from batchq import App

app = App()

@app.job
def load(number: int, name: str, city: str, total: float, day: date, paid: bool): ...
"""
SCRIPT = """
import json, os, redis, xlrd

book = xlrd.open_workbook("rows.xls")
sheet, client = book.sheet_by_index(0), redis.Redis.from_url(os.environ["SCRIPT_URL"])
names, jobs = sheet.row_values(0), []
for number in range(1, sheet.nrows):
    row = dict(zip(names, sheet.row_values(number)))
    day = xlrd.xldate_as_datetime(row["day"], book.datemode).date()
    jobs.append(json.dumps(row | {"number": int(row["number"]), "day": day.isoformat(), "paid": bool(row["paid"])}))
for start in range(0, len(jobs), 1000):
    client.rpush("jobs", *jobs[start : start + 1000])
"""


def write_workbook(path: Path, rows: int) -> None:
    book, day_style = xlwt.Workbook(), xlwt.easyxf(num_format_str="yyyy-mm-dd")
    sheet = book.add_sheet("Orders")
    for column, name in enumerate(["number", "name", "city", "total", "paid", "day"]):
        sheet.write(0, column, name)
    for n in range(1, rows + 1):
        for column, value in enumerate([n, f"Customer {n}", f"City {n % 300}", n % 9973 / 100, n % 3 == 0]):
            sheet.write(n, column, value)
        sheet.write(n, 5, date(2024, 1, 1) + timedelta(days=n % 900), day_style)
    book.save(path)


def cpu_s_of(folder: Path, url: str, *words: str) -> float:
    """Run Python with these arguments, and return its CPU time and that of Redis."""
    environment = os.environ | {"SCRIPT_URL": url, "BATCHQ_URL": url, "BATCHQ_FALLBACK": "false"}
    began_s = children_cpu_s() + rig.redis_cpu_s(url)
    subprocess.run([sys.executable, *words], cwd=folder, env=environment, capture_output=True, check=True)
    return children_cpu_s() + rig.redis_cpu_s(url) - began_s


def import_cpu_s(folder: Path, url: str, rows: int) -> float:
    with tempfile.TemporaryDirectory(dir=folder) as states:
        words = ["import", "rows.xls", "--app", "tasks:app", "--job", "load", "--state-dir", states]
        spent_s = cpu_s_of(folder, url, "-m", "batchq", *words)
    with App(url, fallback=False) as app:
        pending = app.store.stats("default").counts["pending"]
    if pending != rows:
        raise RuntimeError(f"{pending} of {rows} rows were enqueued")
    return spent_s


def measure(args: argparse.Namespace, new_url: Callable[[], str], rows: int) -> None:
    with tempfile.TemporaryDirectory(prefix="batchq-bench-", dir=args.folder) as name:
        folder = Path(name)
        (folder / "tasks.py").write_text(APP)
        write_workbook(folder / "rows.xls", rows)
        seconds, ratios = [], []
        for _ in range(args.repeat):
            seconds.append(import_cpu_s(folder, new_url(), rows))
            ratios.append(seconds[-1] / cpu_s_of(folder, new_url(), "-c", SCRIPT))
    times = f"{rig.middle(ratios):.2f} times the script  ({min(ratios):.2f}-{max(ratios):.2f})"
    rig.row("redis", f"{rows:,} rows", f"{rig.middle(seconds):.2f} s of CPU time", times)


def main() -> None:
    args = rig.begin(__doc__, rows=rig.Option([50, 20_000, 60_000], [50], "N", "rows of each workbook, up to 65,535"))
    args.store = ["redis"]
    with rig.stores(args) as stores:
        for rows in args.rows:
            measure(args, stores["redis"], rows)


if __name__ == "__main__":
    main()
