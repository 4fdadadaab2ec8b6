"""`validate=True` with pydantic's constraints and schemas, in a program that has not imported pydantic."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.process, pytest.mark.cold]

PROGRAM = """
import sys
from dataclasses import dataclass
from typing import Annotated
from annotated_types import Gt
from batchq import App

class Id:
    def __init__(self, text):
        self.text = text
    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        from pydantic_core import core_schema
        return core_schema.no_info_after_validator_function(cls, core_schema.str_schema())

@dataclass
class Parcel:
    id: Id

if sys.argv[1] == "missing":
    sys.modules["pydantic"] = None
app = App()

@app.job(validate=True)
def order(count: Annotated[int, Gt(0)]):
    print(count)

@app.job(validate=True)
def find(id: Id):
    print(id.text)

@app.job
def ship(parcel: Parcel):
    print(parcel.id.text)

assert "pydantic" not in sys.modules
with app.testing(inline=True):
    job = app.enqueue(sys.argv[2], [eval(sys.argv[3])]).get()
    print(job and job.errors[0]["error"])
"""


def run(*words):
    return subprocess.run([sys.executable, "-c", PROGRAM, *words], capture_output=True, text=True)


@pytest.mark.slow_variants("find|ship")
@pytest.mark.parametrize(
    ("handler", "value", "output"),
    [
        ("order", "0", "args[0]: Input should be greater than 0\n"),
        ("find", "'a1'", "a1\nNone\n"),
        ("ship", "{'id': 'a1'}", "a1\nNone\n"),
    ],
)
def test_pydantic_is_loaded_for_them(handler, value, output):
    done = run("installed", handler, value)
    assert done.stdout == output, done.stderr


def test_handler_is_refused_if_pydantic_is_not_installed():
    last_line = run("missing").stderr.splitlines()[-1]
    assert "handler 'order'" in last_line
    assert "the annotation of count needs pydantic. Install it" in last_line
