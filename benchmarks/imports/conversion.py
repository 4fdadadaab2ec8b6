"""What does it cost to let an import convert its cells, compared with letting the worker validate them?

Each case imports a CSV file, and then drains it with one worker whose handler does nothing. The figures are the CPU
time of the importer and the pool together, with their start-up, and without that of Redis. One app has the defaults of
0.17 and no options. The other has `validate=True`, and is imported with `--types handler`. They take turns.
"""

import argparse
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from uuid import UUID

from batchq import App
from support import rig

APP = """
import enum
from datetime import date, datetime
from decimal import Decimal
from uuid import UUID
from batchq import App

Kind = enum.Enum("Kind", {{"RETAIL": "retail"}})
app = App()

@app.job({options})
def load({parameters}): ...
"""
#: The cell of each annotation, given the number of its row.
CELLS: dict[str, Callable[[int], object]] = {
    "int": int,
    "str": lambda n: f"customer {n}",
    "bool": lambda n: "true",
    "float": lambda n: n / 4,
    "Decimal": lambda n: f"{n % 997}.50",
    "date": lambda n: f"2026-01-{n % 28 + 1:02}",
    "datetime": lambda n: f"2026-01-31 14:05:{n % 60:02}",
    "UUID": lambda n: UUID(int=n),
    "Kind": lambda n: "retail",
}
FILES = {
    "6 columns": ["int", "str", "bool", "Decimal", "date", "datetime"],
    "6 with an enum and a UUID": ["int", "str", "Kind", "UUID", "Decimal", "date"],
    "20 columns": ["int", "str", "float", "Decimal", "date"] * 4,
}


def write_case(folder: Path, types: list[str], rows: int) -> None:
    parameters = ", ".join(f"c{place}: {name}" for place, name in enumerate(types))
    (folder / "converting.py").write_text(APP.format(options="", parameters=parameters))
    (folder / "validating.py").write_text(APP.format(options="validate=True", parameters=parameters))
    with (folder / "rows.csv").open("w") as file:
        print(*(f"c{place}" for place in range(len(types))), sep=",", file=file)
        for number in range(rows):
            print(*(CELLS[name](number) for name in types), sep=",", file=file)


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def import_and_drain(url: str, folder: Path, rows: int, module: str, *flags: str) -> float:
    """Return the CPU seconds of both commands."""
    environment = os.environ | {"BATCHQ_URL": url, "BATCHQ_FALLBACK": "false", "BATCHQ_APP": f"{module}:app"}
    with tempfile.TemporaryDirectory(dir=folder) as states:
        began_s = children_cpu_s()
        importing = ["import", "rows.csv", "--job", "load", "--state-dir", states, *flags]
        for words in (importing, ["start", "-n", "1", "--burst"]):
            command = [sys.executable, "-m", "batchq", *words]
            subprocess.run(command, cwd=folder, env=environment, capture_output=True, check=True)
        spent_s = children_cpu_s() - began_s
    with App(url, fallback=False) as app:
        completed = app.store.stats("default").totals["completed"]
    if completed != rows:
        raise RuntimeError(f"{completed} of {rows} rows were completed")
    return spent_s


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    for case, types in FILES.items():
        with tempfile.TemporaryDirectory(prefix="batchq-bench-", dir=args.folder) as name:
            folder = Path(name)
            write_case(folder, types, args.rows)
            converting, ratios = [], []
            for _ in range(args.repeat):
                converting.append(import_and_drain(new_url(), folder, args.rows, "converting"))
                validating = import_and_drain(new_url(), folder, args.rows, "validating", "--types", "handler")
                ratios.append(converting[-1] / validating)
        times = f"{rig.middle(ratios):.2f} times validate=True  ({min(ratios):.2f}-{max(ratios):.2f})"
        rig.row(store, case, f"{rig.middle(converting) / args.rows * 1e6:.0f} µs of CPU time a row", times)


if __name__ == "__main__":
    rig.main(__doc__, measure, rows=rig.Option(50_000, 200, "N", "rows of each file"))
