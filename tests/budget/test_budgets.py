"""The cost of a job, counted instead of timed. `pytest tests/budget -n 0 -s` prints the measured values."""

import json
import subprocess
import sys

import pytest

from tests.support import ROOT
from tests.support.dependencies import require
from tests.support.servers import Server, flavours

pytestmark = pytest.mark.process

# Per job or step: executed lines of batchq, system calls and SQL statements, Redis commands including those in scripts,
# and bytes sent to Redis. Last, the total of scripts that a worker links after the fork. Each budget is about 5% above
# the value on Linux with Python 3.14. A commit that raises one must say why.
# The budgets of lines are only upper limits, with a margin of 25%, so that a refactoring need not change them.
COLUMNS = ("lines", "system", "commands", "bytes", "linked")
# fmt: off
BUDGETS = {
    #                    lines  system  commands  bytes  linked
    "enqueue":          (  161,    4.2,     11.6,   455,      0),
    "aenqueue":         (  188,    8.4,     11.6,   455,      0),
    "spool enqueue":    (  232,   12.7,        0,     0,      0),
    "enqueue dataclass":(  394,    4.2,     11.6,  6906,      0),
    "enqueue model":    (  399,    4.2,     11.6,  6906,      0),
    "idle worker":      ( 1377,   27.3,     53.6,  5119,      0),
    "drain":            (  177,   1.13,     1.33,   291,      0),
    "prompt":           (  199,   1.13,     1.33,  1019,      0),
    "record with URLs": (  199,   1.13,     1.33,  1075,      0),
    "async drain":      (  223,    1.1,     1.21,   280,      0),
    "long async jobs":  (  239,   1.22,     1.78,   339,      0),
    "rate":             (  357,    1.3,     4.36,   596,      0),
    "distant limit":    (  283,   1.14,     1.81,   541,      0),
    "uneven run times": (  192,   1.23,     1.94,   360,      0),
    "fail once":        (  567,   3.28,     2.65,   920,      0),
    "webhook":          (  757,   6.09,     8.03,  1181,      0),
    "step":             (  267,    4.2,      8.4,   423,      2),
}
# fmt: on
MARGIN, MAX_MARGIN = 1.05, 1.12
IS_LINUX = sys.platform == "linux"
IS_REFERENCE = IS_LINUX and sys.version_info[:2] == (3, 14)


@pytest.fixture(params=flavours())
def measure(request, tmp_path):
    """Returns the counts by path. The server is not shared, because its statistics include every client."""
    server = Server(request.param)

    def run(*paths):
        command = [sys.executable, "-m", "tests.budget.measure", server.url, tmp_path, *paths]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr[-4000:]
        counts = dict(map(json.loads, done.stdout.splitlines()))
        assert tuple(counts) == paths
        return counts

    yield run
    server.stop()


def problems_of(path, counts):
    for column, budget in zip(COLUMNS, BUDGETS[path], strict=True):
        measured = counts[column]
        found = f"{path}, {column}: measured {measured:.2f}, budget {budget}."
        if measured > budget and (IS_LINUX or column != "system"):
            yield f"{found} Remove the extra work. A commit that raises a budget must say why."
        elif budget > measured * MAX_MARGIN and IS_REFERENCE and column != "lines":
            yield f"{found} Lower the budget to about {measured * MARGIN:.2f} to keep this gain."
    if counts["features"] and path != "step":
        yield f"{path}: this job uses no feature, but it calls {', '.join(counts['features'])}."


def check_budgets(counts):
    print(f"\n{'':18}", *(f"{column:>9}" for column in COLUMNS))
    for path, row in counts.items():
        print(f"{path:18}", *(f"{row[column]:9.2f}" for column in COLUMNS))
    if problems := [problem for path, row in counts.items() for problem in problems_of(path, row)]:
        pytest.fail("\n".join(problems), pytrace=False)


def test_jobs_stay_within_their_budgets(measure):
    check_budgets(measure(*(path for path in BUDGETS if path != "webhook")))


def test_webhooks_stay_within_their_budget(measure):
    require("aiohttp", "certifi")
    check_budgets(measure("webhook"))


def test_the_1000th_step_costs_the_same_as_the_10th(measure):
    counts = measure("step", "step 1000", "spool step", "spool step 1000")
    for path in ("step", "spool step"):
        for column in ("lines", "system", "commands", "bytes"):
            # The spool does some upkeep once in many transactions.
            assert counts[f"{path} 1000"][column] == pytest.approx(counts[path][column], rel=0.02), (path, column)


def test_features_of_other_handlers_add_nothing(measure):
    paths = ("enqueue", "idle worker", "drain", "async drain")
    counts = measure(*paths, *(f"{path} with features" for path in paths))
    # System calls are left out, because a long reply takes another read if its second part arrives late.
    exact = ("lines", "commands", "bytes", "linked", "features")
    plain = {(path, column): counts[path][column] for path in paths for column in exact}
    assert {(path, column): counts[f"{path} with features"][column] for path, column in plain} == plain
