"""Smoke runs of the benchmarks."""

import ast
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

from tests.support.benchmarks import BENCHMARKS, import_benchmark, smoke
from tests.support.dependencies import require
from tests.support.rig import is_running
from tests.support.waiting import until

NAMES = (
    "bulk",
    "computing",
    "conversion",
    "cost",
    "history",
    "dashboard",
    "mixed",
    "parked",
    "sampling",
    "soak",
    "transactions",
    "typed",
    "unique",
    "webhook_cost",
    "webhooks",
    "workflows",
)


SCRIPTS = [
    BENCHMARKS / "queueing" / "compare.py",
    *(path for path in sorted(BENCHMARKS.glob("*/*.py")) if re.search(r"rig\.(main|begin)\(", path.read_text())),
]


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)
def test_benchmark_states_its_question_and_is_listed_in_the_readme(script: Path) -> None:
    doc = ast.get_docstring(ast.parse(script.read_text()))
    assert doc is not None
    assert doc.splitlines()[0].endswith("?")
    assert f"| `{script.stem}` |" in (BENCHMARKS / "README.md").read_text()


@pytest.mark.process
def test_benchmarks_can_be_imported() -> None:
    """Most of their smoke runs are slow tests, so this finds the usual fault sooner."""
    modules = [f"{script.parent.name}.{script.stem}" for script in SCRIPTS if script.stem in NAMES]
    assert len(modules) == len(NAMES)
    subprocess.run([sys.executable, "-c", f"import queueing.compare, {', '.join(modules)}"], cwd=BENCHMARKS, check=True)


@pytest.mark.process
@pytest.mark.parametrize("name", [NAMES[0], *(pytest.param(name, marks=pytest.mark.slow) for name in NAMES[1:])])
def test_smoke_run_gives_figures_for_both_stores(name: str, tmp_path: Path) -> None:
    lines = smoke(name, tmp_path, *(("--jobs", "20") if name == "webhooks" else ()))
    assert lines[0].endswith("?")
    for store in ("redis", "spool"):
        rows = [line for line in lines if line.startswith(store)]
        assert len(rows) >= 2, lines
        assert all(re.search(r"\d", row) for row in rows), rows


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.usefixtures("postgres_server")
def test_database_benchmark_loads_each_file_on_both_stores() -> None:
    with tempfile.TemporaryDirectory() as folder:
        # PostgreSQL may run as another user.
        Path(folder).chmod(0o755)
        assert sum("importer" in line for line in smoke("database", Path(folder))) == 14


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.usefixtures("postgres_server")
def test_feed_benchmark_compares_both_nights_on_both_stores() -> None:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        assert sum("Python " in line for line in smoke("feeds", Path(folder))) == 12


@pytest.mark.process
@pytest.mark.slow
def test_workbook_benchmark_compares_with_its_script(tmp_path: Path) -> None:
    assert "times the script" in smoke("workbooks", tmp_path)[-1]


@pytest.mark.process
@pytest.mark.slow
def test_parallel_benchmark_has_a_figure_for_each_library(tmp_path: Path) -> None:
    require("joblib")
    assert re.match(r"4 empty( +\d+\.\d+){5}", smoke("parallel", tmp_path)[-1])


@pytest.mark.process
@pytest.mark.slow
def test_outage_benchmark_loses_no_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONPATH")  # The benchmark measures the real default timeouts.
    figures = {line[8:42].strip(): line[42:] for line in smoke("outage", tmp_path) if line.startswith("redis   ")}
    assert figures["lost"].split() == ["0"]
    [extra, workers] = re.findall(r"\d+", figures["run twice"])
    assert int(extra) <= int(workers)
    assert {"first job done", "full rate again", "first enqueue while it is away", "those after it"} <= figures.keys()


@pytest.mark.process
@pytest.mark.slow
def test_fleet_benchmark_counts_commands_in_every_row(tmp_path):
    rows = [line for line in smoke("fleet", tmp_path) if "2 pools:" in line]
    assert len(rows) == 8
    assert all(re.search(r" [1-9][\d,]* commands", row) for row in rows), rows


@pytest.mark.process
@pytest.mark.slow
def test_idle_benchmark_counts_commands_with_and_without_delayed_jobs(tmp_path):
    assert sum("commands a second" in line for line in smoke("idle_queues", tmp_path)) == 2


@pytest.mark.slow
def test_comparison_reports_every_figure_for_batchq(tmp_path: Path) -> None:
    """The other queues are not installed in the test environment."""
    lines = smoke("compare", tmp_path, "--only", "batchq")
    assert lines[0].endswith("?")
    [row] = [line for line in lines if line.startswith("| batchq |")]
    assert all(re.search(r"\d", cell) for cell in row.split("|")[2:-1]), row
    assert {line.split()[1] for line in lines if line.startswith("batchq ")} == set(
        import_benchmark("peers.questions").QUESTIONS
    )
    assert not [line for line in lines if "within" in line or "ended" in line], lines


def test_comparison_publishes_the_range_of_its_quiet_runs():
    runs = [{"drain_per_s": 3000}, {"drain_per_s": 1000}, {"drain_per_s": 5, "others_pct": 90}, {"error": "ended"}]
    table = import_benchmark("peers.report").ranges({"runs": {"batchq": {"drain": runs}, "mayu": {}}})
    assert table.splitlines()[2:] == ["| No-op jobs/s | 1,000 to 3,000 (2) | - |"]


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


@pytest.mark.process
def test_trial_kills_orphaned_processes_in_other_sessions(tmp_path: Path) -> None:
    script, pid_file = tmp_path / "fleet.py", tmp_path / "fleet.py.pid"
    script.write_text(FLEET)
    system = import_benchmark("peers.systems").read("huey_sqlite")
    trial = import_benchmark("peers.trial").Trial(
        system, [sys.executable, str(script)], "many", server=None, folder=str(tmp_path)
    )
    with trial:
        trial.start(1)
        until(pid_file.exists, "the orphan has started")
        assert psutil.Process(int(pid_file.read_text())).status() != psutil.STATUS_ZOMBIE
    until(lambda: not is_running(int(pid_file.read_text())), "the orphan has exited")


def test_every_peer_definition_is_valid_without_the_peer_installed() -> None:
    systems = import_benchmark("peers.systems")
    read = [systems.read(name) for name in systems.names()]
    assert len(read) >= 12
    for system in read:
        assert set(system.best.values()) <= set(system.about), system.name
        assert all("=" in package or "@" in package for package in system.packages[:1]), system.name


@pytest.mark.process
@pytest.mark.slow
def test_celery_smoke_run_gives_both_ratios(tmp_path):
    require("celery")
    rows = [line for line in smoke("celery_tasks", tmp_path) if re.search(r"\dx by rate .*\dx by CPU$", line)]
    assert [row.split()[1] for row in rows] == ["drain,", "delay,"]


@pytest.mark.process
@pytest.mark.slow
def test_deployment_smoke_run_gives_seven_figures_for_three_systems(tmp_path):
    require("celery")
    rows = [line for line in smoke("deployment", tmp_path) if re.search(r"\d  \([\d,.]+-[\d,.]+\)", line)]
    assert len(rows) == 21
