"""A pytest plugin that starts the longest tests first, so that a run does not end with one busy process."""

import pytest


def pytest_configure(config):
    config.addinivalue_line("markers", "starts_first: one long test, which the other processes cannot share")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """xdist gives each process a consecutive share of the tests, so put the long ones at the starts of the shares."""
    if not hasattr(config, "workerinput"):
        return
    processes = config.workerinput["workercount"]
    long_tests = [item for item in items if item.get_closest_marker("starts_first")]
    others = [item for item in items if item not in long_tests]
    ordered = []
    for process in range(processes):
        share = (len(items) - len(ordered)) // (processes - process)
        first = long_tests[process::processes]
        room = max(0, share - len(first))
        ordered += first + others[:room]
        del others[:room]
    items[:] = ordered + others
