"""A pytest plugin that names each failure at once, and lets several runs share the tests between them.

If BATCHQ__TEST_RESULTS names a file, the run leaves out the tests that it lists, and appends the tests that pass or
fail. A skipped test is not listed, so a later run with more packages or programs gets it. Each line has the outcome,
the id without and with its server, and the seconds of the test's set-up, call and teardown. A shared fixture counts
for the test that first or last uses it.
"""

import os
import re
from collections import defaultdict
from pathlib import Path

import pytest

from tests.support.servers import flavours

PHASES = ("setup", "call", "teardown")
_SETTLED = pytest.StashKey[list[str]]()


def _key(nodeid):
    """Return a test's id without the flavour of its server, if this run has only one."""
    test, bracket, parameters = nodeid.partition("[")
    if len(flavours()) == 1:
        parameters = re.sub(rf"\b{flavours()[0]}\b", "SERVER", parameters)
    return test + bracket + parameters


class Reporter:
    """Receives the reports of all test processes."""

    def __init__(self, config, path):
        self._config = config
        self._path = path
        self._reports = defaultdict(list)

    def pytest_runtest_logreport(self, report):
        if report.failed:
            self._name_failure(report)
        self._reports[report.nodeid].append(report)
        # If a test process crashes, the last report has a phase of its own.
        if report.when not in ("setup", "call"):
            self._finish(report.nodeid, self._reports.pop(report.nodeid))

    def pytest_collectreport(self, report):
        if report.failed:
            self._name_failure(report)
            self._record("failed", report.nodeid, {})

    def _name_failure(self, report):
        if terminal := self._config.pluginmanager.get_plugin("terminalreporter"):
            terminal.write(f"\nFAILED: {report.nodeid}\n", flush=True, red=True)

    def _finish(self, nodeid, reports):
        seconds = {report.when: report.duration for report in reports}
        if any(report.failed for report in reports):
            self._record("failed", nodeid, seconds)
        elif any(report.passed and report.when == "call" for report in reports):
            self._record("passed", nodeid, seconds)

    def _record(self, outcome, nodeid, seconds):
        if self._path:
            times = [f"{seconds.get(phase, 0):.3f}" for phase in PHASES]
            with open(self._path, "a", encoding="utf-8") as file:
                print(outcome, _key(nodeid), nodeid, *times, sep="\t", file=file)


def pytest_configure(config):
    if hasattr(config, "workerinput"):
        config.stash[_SETTLED] = config.workerinput["settled"]
        return
    # The variable is removed, because some tests start a pytest of their own.
    path = os.environ.pop("BATCHQ__TEST_RESULTS", None)
    lines = Path(path).read_text("utf-8").splitlines() if path and os.path.exists(path) else []
    config.stash[_SETTLED] = [name for line in lines for name in line.split("\t")[1:3]]
    config.pluginmanager.register(Reporter(config, path and os.path.abspath(path)))


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    node.workerinput["settled"] = node.config.stash[_SETTLED]


def pytest_collection_modifyitems(config, items):
    if settled := set(config.stash[_SETTLED]):
        left_out = {item for item in items if settled & {item.nodeid, _key(item.nodeid)}}
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]
