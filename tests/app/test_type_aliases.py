"""An alias with parameters means its target with those arguments, and a type variable means its bound."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated

import pydantic
import pytest

from batchq import App, JobDead
from batchq.core.values.annotations import members_of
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


def test_endless_recursion_in_a_class_is_not_blamed_on_an_alias():
    @dataclass
    class Order:
        number: int

        def __post_init__(self):
            self.__post_init__()

    with pytest.raises(JobDead, match="RecursionError"):
        run(Order, {"number": 1}, max_attempts=1)


@pytest.mark.parametrize("is_quoted", [False, True])
def test_type_variable_means_its_bound(is_quoted):
    app = App()

    def handle[T: Decimal, U](price: T, prices: list[T], other: U):
        return repr([price, prices, other])

    if is_quoted:
        handle.__annotations__ = {"price": "T", "prices": "list[T]", "other": "U"}
    app.job(result=True)(handle)
    with app.testing():
        assert app.enqueue("handle", ["1.5", ["2"], "3"]).result() == "[Decimal('1.5'), [Decimal('2')], '3']"


def test_bound_with_fields_does_not_drop_those_of_a_subclass():
    def handle[T: pydantic.BaseModel](value: T): ...

    assert run(handle.__type_params__[0], {"id": 1}) == {"id": 1}


def test_bound_that_only_type_checkers_import_is_ignored():
    def handle[T: Missing](value: T): ...  # noqa: F821

    [variable] = handle.__type_params__
    assert members_of(variable) == [variable]
    assert run(variable, "1.5") == "1.5"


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
WITH_BOUNDS = TASKS.replace("add(", "add[N: int, D: date](").replace("[int]", "[N]").replace("[date]", "[D]")


@pytest.mark.process
@pytest.mark.parametrize("tasks", [TASKS, WITH_BOUNDS], ids=["alias", "bound"])
def test_import_reads_columns_in_the_format_of_their_file(tmp_path, tasks):
    table = "name;stock;day\nA;1.000;31.01.2030\nB;2.000.000;01.02.2030\nC;;\n"
    program = Program(tmp_path, {"tasks.py": tasks, "stock.csv": table}, BATCHQ_APP="tasks:app")
    program.run("-m", "batchq", "import", "stock.csv", "--job", "add")
    program.burst(app="tasks:app")
    assert sorted(program.notes()) == [["A", 1000, "2030-01-31"], ["B", 2_000_000, "2030-02-01"], ["C", None, "None"]]
