"""The benchmarks run: each with --smoke, on both stores, and its first line is its question."""

from __future__ import annotations

import ast
import importlib
import re
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.benchmarks import BENCHMARKS, DEADLINE_S, smoke
from tests.support.dependencies import require
from tests.support.rig import is_running, until

NAMES = (
    "bulk",
    "cost",
    "history",
    "crowd",
    "dashboard",
    "groups",
    "growth",
    "idle",
    "mapping",
    "promote",
    "schedules",
    "soak",
    "unique",
    "webhooks",
    "workflows",
)
pytestmark = pytest.mark.timeout(DEADLINE_S + 30)


@pytest.mark.parametrize("name", [*NAMES, "celery_tasks", "outage", "compare"])
def test_first_line_is_the_question(name: str) -> None:
    """A benchmark says what it wants to know before anything else."""
    doc = ast.get_docstring(ast.parse((BENCHMARKS / f"{name}.py").read_text()))
    assert doc is not None
    assert doc.splitlines()[0].endswith("?")
    assert f"`{name}.py`" in (BENCHMARKS / "README.md").read_text()


@pytest.mark.parametrize("name", NAMES)
def test_smoke_run_answers_for_both_stores(name: str, tmp_path: Path) -> None:
    """Every case gives a figure on Redis and on the spool."""
    lines = smoke(name, tmp_path, *(("--jobs", "20") if name == "webhooks" else ()))
    assert lines[0].endswith("?")
    for store in ("redis", "spool"):
        rows = [line for line in lines if line.startswith(store)]
        assert len(rows) >= 2, lines
        assert all(re.search(r"\d", row) for row in rows), rows


def test_outage_loses_nothing(tmp_path: Path) -> None:
    """The other promise: a server that was killed and is back. (A spool is not away while its disk is there.)"""
    told = {line[8:42].strip(): line[42:] for line in smoke("outage", tmp_path) if line.startswith("redis   ")}
    assert told["lost"].split() == ["0"]
    [extra, workers] = re.findall(r"\d+", told["run twice"])
    assert int(extra) <= int(workers)
    assert {"first job done", "full rate again", "first enqueue while it is away", "those after it"} <= told.keys()


def test_comparison_with_other_queues_runs(tmp_path: Path) -> None:
    """Without any of them, which a test does not install: batchq answers every question."""
    lines = smoke("compare", tmp_path, "--only", "batchq")
    assert lines[0].endswith("?")
    [row] = [line for line in lines if line.startswith("| batchq |")]
    assert all(re.search(r"\d", cell) for cell in row.split("|")[2:-1]), row
    assert {line.split()[1] for line in lines if line.startswith("batchq ")} == set(
        imported("peers.questions").QUESTIONS
    )
    assert not [line for line in lines if "within" in line or "ended" in line], lines


def imported(name: str) -> Any:
    """A module of the benchmarks."""
    sys.path.insert(0, str(BENCHMARKS))
    try:
        return importlib.import_module(name)
    finally:
        sys.path.remove(str(BENCHMARKS))


FLEET = """
import json, os, sys, time

if sys.argv[1] == "fleet":
    print(json.dumps([[sys.executable, __file__, "root"]]))
    sys.exit()
if os.fork() == 0:
    os.setsid()
    if os.fork() == 0:
        with open(__file__ + ".new", "w") as file:
            file.write(str(os.getpid()))
        os.rename(__file__ + ".new", __file__ + ".pid")
        time.sleep(600)
    os._exit(0)
os.wait()
time.sleep(600)
"""


def test_nothing_is_left_of_another_queue(tmp_path: Path) -> None:
    """Not even a process that has lost its parent and leads a session of its own."""
    script, told = tmp_path / "fleet.py", tmp_path / "fleet.py.pid"
    script.write_text(FLEET)
    system = imported("peers.systems").read("huey_sqlite")
    trial = imported("peers.trial").Trial(
        system, [sys.executable, str(script)], "many", server=None, folder=str(tmp_path)
    )
    with trial:
        trial.start(1)
        until(told.exists, "it runs")
        assert psutil.Process(int(told.read_text())).status() != psutil.STATUS_ZOMBIE
    until(lambda: not is_running(int(told.read_text())), "it has ended")


def test_every_other_queue_says_how_it_is_run() -> None:
    """Its constants can be read where it is not installed, and name configurations that there are."""
    systems = imported("peers.systems")
    read = [systems.read(name) for name in systems.names()]
    assert len(read) >= 12
    for system in read:
        assert set(system.best.values()) <= set(system.about), system.name
        assert all("=" in package or "@" in package for package in system.packages[:1]), system.name


def test_celery_smoke_run_gives_both_ratios(tmp_path):
    require("celery")
    rows = [line for line in smoke("celery_tasks", tmp_path) if re.search(r"\dx by rate .*\dx by CPU$", line)]
    assert [row.split()[1] for row in rows] == ["drain,", "delay,"]
