"""Libraries that ran before the fork give the answers of a plain loop, or batchq says to turn preloading off.

The table in docs/reference/cpu.md states these results. The step `numerical_libraries` of `.ci/matrix` installs the
libraries.
"""

import json
import os
import sys
from typing import NamedTuple

import psutil
import pytest

from tests.support.dependencies import require, unavailable
from tests.support.program import Program
from tests.support.startup import python_path
from tests.support.waiting import until

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(sys.platform != "linux", reason="the results are those of the wheels for Linux"),
]


class Library(NamedTuple):
    module: str
    #: Defines `compute(n)`.
    source: str
    #: The commands whose preloaded workers may give advice instead of an answer.
    advises: tuple[str, ...] = ()


SCIKIT_LEARN = """
import ctypes
from sklearn.cluster import KMeans
from sklearn.neighbors import NearestNeighbors
# Every Jupyter kernel has a native thread like this one.
libc = ctypes.CDLL(None)
libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.sleep, 3600)
index = NearestNeighbors(n_neighbors=3).fit(points[20:])
# This model remembers its number of threads.
clusters = KMeans(3, init=points[:3], max_iter=1).fit(points)
def compute(n):
    return index.kneighbors(points[n : n + 1])[1].tolist(), int(clusters.predict(points[n:]).sum())
"""
NUMPY = """
def compute(n):
    return round(float((points[n:].T @ points[n:]).sum()), 3)
"""
PYTORCH = """
import torch
weights = torch.from_numpy(points)
def compute(n):
    return round(float((weights[n:] @ weights[:64].T).relu().mean()), 6)
"""
NUMBA = """
import numba
@numba.njit(parallel=True)
def add_up(values):
    total = 0
    for position in numba.prange(len(values)):
        total += values[position]
    return total
def compute(n):
    return int(add_up(numpy.arange(1000 + n)))
"""
POLARS = """
import polars
frame = polars.read_csv(b"key,amount\\n" + b"".join(b"%d,%d\\n" % (n % 7, n) for n in range(5000)))
def compute(n):
    return frame.filter(polars.col("amount") > n).group_by("key").sum().sort("key").rows()
"""
OPENCV = """
import cv2
def compute(n):
    image = cv2.resize((abs(points[n:]) * 40).astype("uint8"), (1000, 1000))
    return int(cv2.GaussianBlur(image, (9, 9), 0).sum())
"""
XGBOOST = """
import xgboost
model = xgboost.train({"max_depth": 3}, xgboost.DMatrix(points, points[:, 0]), 3)
def compute(n):
    return round(float(model.predict(xgboost.DMatrix(points[n:]))[0]), 3)
"""
JAX = """
import jax.numpy
def compute(n):
    values = jax.numpy.full((300, 300), n)
    return int((values @ values).sum())
"""
DUCKDB = """
import duckdb
def compute(n):
    return duckdb.sql(f"SELECT range % 7, sum(range) FROM range({n}, 500000) GROUP BY 1 ORDER BY 1").fetchall()
"""
LIBRARIES = {
    "numpy": Library("numpy", NUMPY),
    "scikit-learn-1.7": Library("sklearn", f"import sklearn\nassert sklearn.__version__[:4] == '1.7.'{SCIKIT_LEARN}"),
    "scikit-learn": Library("sklearn", SCIKIT_LEARN),
    "pytorch": Library("torch", PYTORCH),
    "numba": Library("numba", NUMBA, advises=("start", "threads")),
    "polars": Library("polars", POLARS, advises=("start", "map")),
    "opencv": Library("cv2", OPENCV),
    "xgboost": Library("xgboost", XGBOOST),
    "jax": Library("jax", JAX, advises=("start", "map")),
    "duckdb": Library("duckdb", DUCKDB),
}

ITEMS = 6
BEFORE = """
import json, os, sys, batchq, numpy
from batchq.master.tasks import fork_watch
from notes import note
fork_watch.CHECK_S = 1
points = numpy.random.default_rng(0).normal(size=(5020, 32))
"""
AFTER = f"""
note("loop", [compute(n) for n in range({ITEMS})])
app = batchq.App()

@app.job(max_attempts=1)
def work(n):
    note(n, compute(n))

if __name__ == "__main__":
    for n, answer in enumerate(batchq.map(compute, range({ITEMS}), **json.loads(sys.argv[1]))):
        note(n, answer)
"""


def cells():
    for name in LIBRARIES:
        for command in ("start", "map"):
            for workers in (1, 2):
                for preload in (True, False):
                    marks = () if (name, workers) == ("numpy", 2) else pytest.mark.slow
                    yield pytest.param(name, command, workers, preload, marks=marks)
    for name in ("scikit-learn-1.7", "numba"):
        yield pytest.param(name, "threads", 1, True, marks=pytest.mark.slow)


def run_until_end_or_hang(program, arguments):
    """Return the log."""
    log = program.folder / "log"
    command = [sys.executable, *arguments]
    with log.open("w") as file, psutil.Popen(command, cwd=program.folder, env=program.env, stderr=file) as process:
        try:
            until(lambda: process.poll() is not None or "compute " in log.read_text(), "the end or a stack", 200)
        finally:
            if process.poll() is None:
                process.kill()
    return log.read_text()


@pytest.mark.slow_variants("start-2-False|map-2-False")
@pytest.mark.parametrize(("name", "command", "workers", "preload"), [*cells()])
def test_answers_are_those_of_a_plain_loop(tmp_path, name, command, workers, preload):
    library = LIBRARIES[name]
    require(library.module)
    program = Program(tmp_path, {"tasks.py": BEFORE + library.source + AFTER})
    if name == "scikit-learn-1.7":
        folder = os.environ.get("BATCHQ__TEST_OLD_SKLEARN") or unavailable("BATCHQ__TEST_OLD_SKLEARN is not set")
        program.env["PYTHONPATH"] = python_path(folder)
    if command == "map":
        arguments = ["tasks.py", json.dumps({"processes": workers} | ({} if preload else {"preload": False}))]
    else:
        program.run("-c", f"import batchq\nfor n in range({ITEMS}): batchq.App().enqueue('work', [n])")
        arguments = ["-m", "batchq", "start", "tasks:app", "--burst", "-n", str(workers)]
        arguments += [] if preload else ["--no-preload"]
        arguments += ["-c", "2", "--threads", "--max-lost", "1"] if command == "threads" else []

    log = run_until_end_or_hang(program, arguments)
    answers = dict(program.notes())
    expected = answers.pop("loop")
    assert answers == {n: expected[n] for n in answers}
    if len(answers) < ITEMS:
        assert preload, log
        assert command in library.advises, log
        reports = [line for line in log.splitlines() if " fork_hang " in line or " worker_died " in line]
        assert ("preload=False" if command == "map" else "--no-preload") in reports[0]
