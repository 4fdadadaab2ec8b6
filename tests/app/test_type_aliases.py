"""An alias with parameters means the same as its target with those arguments."""

from typing import Annotated

import pydantic
import pytest

from batchq import App, JobDead
from tests.support.program import Program

type Table[K, V] = dict[K, V]
type Many[T] = list[T]
type Json = int | list[Json]


def run(annotation, value, **options):
    app, received = App(), []

    @app.job(result=True, **options)
    def handle(argument: annotation):
        received.append(argument)

    with app.testing():
        app.enqueue("handle", [value]).result()
    return received[0]


def test_keys_of_plain_json_are_converted():
    assert run(Table[int, str], {"1": "a"}) == {1: "a"}


def test_constraint_in_an_argument_applies():
    annotation = Many[Annotated[int, pydantic.Field(gt=0)]]
    assert run(annotation, [1], validate=True) == [1]
    with pytest.raises(JobDead, match="greater than 0"):
        run(annotation, [-1], validate=True)


def test_recursive_alias_is_refused_with_its_cause():
    with pytest.raises(JobDead, match=r"an alias refers to itself\. Use Any"):
        run(Json, [1], validate=True)


TASKS = """
from datetime import date

import batchq
from notes import note

type Maybe[T] = T | None
app = batchq.App()

@app.job
def add(name: str, stock: Maybe[int], day: Maybe[date]):
    note(name, stock, str(day))
"""


@pytest.mark.process
def test_import_reads_columns_in_the_format_of_their_file(tmp_path):
    table = "name;stock;day\nA;1.000;31.01.2030\nB;2.000.000;01.02.2030\nC;;\n"
    program = Program(tmp_path, {"tasks.py": TASKS, "stock.csv": table}, BATCHQ_APP="tasks:app")
    program.run("-m", "batchq", "import", "stock.csv", "--job", "add")
    program.burst(app="tasks:app")
    assert sorted(program.notes()) == [["A", 1000, "2030-01-31"], ["B", 2_000_000, "2030-02-01"], ["C", None, "None"]]
