"""Annotations that name a type which is imported only for type checkers."""

import pytest

from tests.support.program import Program

pytestmark = pytest.mark.process

TASKS = """
from dataclasses import dataclass
from typing import TYPE_CHECKING

import batchq
from notes import note

if TYPE_CHECKING:
    from sqlite3 import Connection

    from batchq import Job

app = batchq.App()

@app.on_worker_start
def connect(db: Connection | None = None): ...

@app.on_dead
def alert(job: Job):
    note("dead", job.job)

@app.job
def add_user(name: str, paid: bool, db: Connection | None = None) -> Connection | None:
    note(name, paid)

@app.job(max_attempts=1, unique=True)
def ship(order: Order, db: Connection | None = None):
    note(type(order).__name__, order.number)
    raise ValueError

@dataclass
class Order:
    number: int

if __name__ == "__main__":
    ship.enqueue(Order(7))
"""


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["deferred", "strings"])
def tasks(request):
    return request.param + TASKS


def test_pool_runs_handlers_and_hooks(tmp_path, tasks):
    program = Program(tmp_path, {"tasks.py": tasks})
    program.run("-m", "batchq", "check", "tasks:app")
    program.run("tasks.py")
    program.burst(app="tasks:app")
    assert program.notes() == [["Order", 7], ["dead", "ship"]]


def test_import_converts_the_other_columns_and_is_not_repeated(tmp_path, tasks):
    program = Program(tmp_path, {"tasks.py": tasks, "users.csv": "name,paid\nA,false\n"}, BATCHQ_APP="tasks:app")
    for _ in range(2):
        program.run("-m", "batchq", "import", "users.csv", "--job", "add_user")
        program.burst(app="tasks:app")
    assert program.notes() == [["A", False]]
