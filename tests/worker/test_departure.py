"""Whether and how a worker leaves after an interrupt, for every combination of the facts that decide it."""

import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

pytestmark = pytest.mark.process

#: A function and a coroutine in the sync worker, and both under --concurrency.
LOOPS = ("plain", "await", "thread", "task")
REQUESTS = ("timeout", "cancel", "shutdown")
ENDINGS = ("raises", "returns", "dead")
LEAVES = ("nothing", "program", "thread", "both")
KEEPS = ("no", "file")

#: The first row that matches applies. The events are the logged reason, how the outcome reached the store, the call of
#: `on_dead`, and the start of another job. `kept` is the warning about a file that a new worker would overwrite.
TABLE = """
loop         request   ending   leaves        keeps  events
*            shutdown  returns  *             *      recorded
*            shutdown  dead     *             *      recorded on_dead
plain        shutdown  raises   program,both  file   kept withheld
plain        shutdown  raises   *             file   kept recorded
*            shutdown  raises   program,both  *      withheld
thread       shutdown  raises   *             *      recorded on_dead
*            shutdown  raises   *             *      recorded
*            timeout   returns  thread,both   *      threads recorded
*            *         returns  *             *      recorded stays
*            timeout   dead     thread,both   *      threads recorded on_dead
*            *         dead     *             *      recorded on_dead stays
plain        *         raises   program,both  no     cut_short withheld
plain        *         raises   *             no     cut_short recorded
plain        *         raises   program,both  file   kept programs withheld
plain        timeout   raises   thread        file   kept threads recorded on_dead
plain        *         raises   *             file   kept recorded on_dead stays
thread,task  timeout   raises   both          *      threads withheld
*            *         raises   program,both  *      programs withheld
*            timeout   raises   thread        *      threads recorded on_dead
*            *         raises   *             *      recorded on_dead stays
"""
ROWS = [line.split(maxsplit=5) for line in TABLE.strip().splitlines()[1:]]
CASES = list(product(LOOPS, REQUESTS, ENDINGS, LEAVES, KEEPS))
CASES += product(["plain"], REQUESTS, ["raises"], LEAVES, ["setting"])
#: These endings have the rows of `raises`.
OTHER_ERRORS = ("replaces", "wraps")
CASES += product(LOOPS, REQUESTS, OTHER_ERRORS, ["nothing", "both"], ["no"])


def row_of(case):
    case = ["raises" if value in OTHER_ERRORS else value for value in case]
    for row in ROWS:
        if all(cell == "*" or value in cell.split(",") for value, cell in zip(case, row, strict=False)):
            return row
    raise AssertionError(f"no row for {case}")


def check(cases, folder):
    command = [sys.executable, Path(__file__).with_name("interrupted_worker.py"), *map(" ".join, cases)]
    lines = subprocess.check_output(command, cwd=folder, text=True).splitlines()
    assert dict(zip(cases, lines, strict=True)) == {case: row_of(case)[-1] for case in cases}


def test_keep_worker_keeps_only_a_worker_without_leftovers(tmp_path):
    check([("plain", "timeout", "raises", leaves, "setting") for leaves in (*LEAVES, "progress")], tmp_path)


def test_one_case_of_each_row(tmp_path):
    check([next(case for case in CASES if row_of(case) is row) for row in ROWS], tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("start", list(product(LOOPS, REQUESTS)), ids="-".join)
def test_every_case(tmp_path, start):
    check([case for case in CASES if case[:2] == start], tmp_path)
