"""`batchq.map` resumes from a folder that 0.5.0 or a later release wrote."""

import json

import pytest

from tests.support.dependencies import require

from .deployment import V0_5, Deployment, has_commit, releases_since
from .scenario_0_5 import COMMANDS
from .snapshot import recorded, restore
from .variants import oldest_in_gate

pytestmark = pytest.mark.process
each_release = pytest.mark.parametrize("release", oldest_in_gate(releases_since(V0_5)))

RUN_COMMANDS = """
import json, subprocess, sys
import batchq
print(json.dumps(list(batchq.map(subprocess.getoutput, sys.argv[1:], processes=1, resume="resume"))))
"""
#: The function reaches a closure, a class, a global variable, a library and a module of the program.
PROGRAM = """
import sys
from dataclasses import dataclass
from pathlib import Path
import psutil
import batchq
import prices

FACTOR = 2

@dataclass(frozen=True)
class Order:
    name: str
    extras: frozenset = frozenset({"gift", "express"})

def make(offset):
    def total(order, count):
        with open("runs.log", "a") as log:
            log.write(f"{order.name}\\n")
        if order.name == "cy" and Path("hold").exists():
            raise psutil.Error
        return order, prices.price(order) * count * FACTOR + offset
    return total

def run(*names):
    orders, counts = map(Order, names), map(len, names)
    outcomes = batchq.map(make(1), orders, counts, processes=1, resume="resume", return_exceptions=True)
    print(*("failed" if isinstance(one, Exception) else f"{one[0].name}={one[1]}" for one in outcomes))

run(*sys.argv[1:])
"""


@pytest.mark.parametrize("release", oldest_in_gate(recorded("0_5")))
def test_recorded_results_are_not_computed_again(tmp_path, release):
    deployment = Deployment(tmp_path)
    restore(f"{release}-spool-0_5", deployment)
    assert json.loads(deployment.python("-c", RUN_COMMANDS, *COMMANDS)) == ["ANN", "BO", "ANN", "CY"]
    # Equal items each have a result of their own.
    assert sorted(deployment.runs()) == ["ann", "cy"]


@each_release
def test_results_of_a_program_are_kept_unless_it_has_changed(tmp_path, release):
    """The release runs here, because the fingerprint of a program depends on the versions of Python and libraries."""
    if not has_commit(release):
        pytest.skip(f"needs git and a history that contains commit {release}")
    deployment = Deployment(tmp_path)
    deployment.install_commit(release)
    deployment.env["PYTHONDONTWRITEBYTECODE"] = "1"
    (tmp_path / "program.py").write_text(PROGRAM)
    prices = tmp_path / "prices.py"
    prices.write_text("def price(order):\n    return 5 * len(order.extras)\n")
    (tmp_path / "hold").touch()
    assert deployment.python("program.py", "ann", "bo", "cy") == "ann=61 bo=41 failed\n"

    deployment.use_current_code()
    for name in ("hold", "runs.log"):
        (tmp_path / name).unlink()
    original = prices.read_text()
    prices.write_text(original.replace("5", "6"))
    with pytest.raises(AssertionError, match=r"ConfigError: resume: .*price"):
        deployment.python("program.py", "ann")

    prices.write_text(original)
    assert deployment.python("program.py", "cy", "bo", "di", "ann", "bo") == "cy=41 bo=41 di=41 ann=61 bo=41\n"
    assert sorted(deployment.runs()) == ["bo", "cy", "di"]


WITH_PADDING = """
import sys, batchq, numpy
NODES = numpy.frombuffer(b"1x23", numpy.dtype([("is_leaf", "u1"), ("left", "<u2")], align=True))

def predict(number):
    with open("computed", "a") as file:
        file.write(number)
    return len(NODES)

list(batchq.map(predict, sys.argv[1:], processes=1, resume="resume"))
"""


@each_release
def test_folder_of_a_function_with_padded_records_is_accepted(tmp_path, release):
    if not has_commit(release):
        pytest.skip(f"needs git and a history that contains commit {release}")
    require("numpy")
    deployment = Deployment(tmp_path)
    deployment.install_commit(release)
    deployment.python("-c", WITH_PADDING, "1")
    deployment.use_current_code()
    deployment.python("-c", WITH_PADDING, "1", "2")
    assert (deployment.folder / "computed").read_text() == "12"
