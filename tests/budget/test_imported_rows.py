"""The calls of batchq's functions for one more row of an import. `-n 0 -s` prints the measured values."""

import sys
from contextlib import contextmanager
from datetime import date, datetime
from decimal import Decimal

import pytest

from tests.budget.counters import PACKAGE
from tests.features.imports.loading import Loader
from tests.support.imports import spool  # noqa: F401
from tests.support.workbooks import xls

pytestmark = [pytest.mark.gate, pytest.mark.filterwarnings("ignore::UserWarning")]

#: For the importer and for the worker, about 20% above the measured numbers. A commit that raises one must say why.
BUDGETS = {"short": (48, 1.5), "long": (50, 2.5), "xls": (70, 1.5)}
#: Both are above the number of rows from which the types are detected.
SIZES = (1100, 1400)


def order(n: int, total: Decimal, weight: float, paid: bool, day: date, at: datetime, note: str): ...


class IdleLoader(Loader):
    def _load(self, jobs):
        pass


def file_of(kind, size):
    names = ["n", "total", "weight", "paid", "day", "at", "note"]
    note = "word " * (120 if kind == "long" else 50)
    rows = [[n, n + 0.25, n + 0.5, True, "2026-01-31", f"2026-01-31 09:30:{n % 60:02}", note] for n in range(size)]
    if kind == "xls":
        return xls(Sheet=[names, *rows]), f"{size}.xls"
    return "".join(",".join(map(str, row)) + "\n" for row in [names, *rows]), f"{size}.csv"


@contextmanager
def counting(totals):
    """Append the number of calls, which includes each time that a generator continues."""
    totals.append(0)

    def count(frame, event, arg):
        totals[-1] += frame.f_code.co_filename.startswith(PACKAGE)

    previous = sys.gettrace()
    sys.settrace(count)
    try:
        yield
    finally:
        sys.settrace(previous)


@pytest.mark.parametrize("kind", BUDGETS)
def test_typed_row_in_a_pack_stays_within_its_budget(spool, kind):  # noqa: F811
    loader, importer, worker = IdleLoader(spool, batch=1000, signature=order, validate=True), [], []
    # The first import loads the modules.
    for size in (1, *SIZES):
        data, name = file_of(kind, size)
        with counting(importer):
            loader.send(data, name, types=None)
        with counting(worker):
            loader.work()
        assert loader.counts("completed") == (size,)
    measured = [(large - small) / (SIZES[1] - SIZES[0]) for _, small, large in (importer, worker)]
    print(f"\n{kind}: importer {measured[0]:.1f}, worker {measured[1]:.1f}")
    assert all(calls <= budget for calls, budget in zip(measured, BUDGETS[kind], strict=True)), measured
