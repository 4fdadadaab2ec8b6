"""multiprocessing starts its children through a server, which only the process that started it can use."""

import pytest

from tests.support.program import Program

pytestmark = pytest.mark.process

SUMS = """
from concurrent.futures import ProcessPoolExecutor

def total(numbers):
    with ProcessPoolExecutor(1) as pool:
        return pool.submit(sum, numbers).result()
"""

TASKS = """
import batchq
from notes import note
from sums import total

app = batchq.App()
BASE = total([1, 2])

@app.job(max_attempts=1)
def add(number):
    note(total([BASE, number]))
"""

MAP = """
import batchq
from notes import note
from sums import total

if __name__ == "__main__":
    note(total([1, 2]), list(batchq.map(total, [[3, 4]], processes=1)), total([5, 6]))
"""


def test_handler_starts_processes_after_the_import_has(tmp_path):
    program = Program(tmp_path, {"sums.py": SUMS, "tasks.py": TASKS})
    program.run("-m", "batchq", "enqueue", "add", "--args", "[4]", "--no-check")
    program.burst(app="tasks:app")
    assert program.notes() == [[7]]


def test_item_starts_processes_after_the_caller_has(tmp_path):
    program = Program(tmp_path, {"sums.py": SUMS, "main.py": MAP})
    program.run("main.py")
    assert program.notes() == [[3, [7], 11]]
