"""The current code continues the data that only 0.10.0 and later write (see `scenario_0_10`)."""

import pytest

from batchq.stores import dead_rows
from tests.support.waiting import until

from .scenario_0_9 import WOKEN, import_export
from .scenario_0_10 import EXPORTS, LISTS, START
from .snapshot import recorded, restore
from .variants import oldest_in_gate


@pytest.fixture(params=oldest_in_gate(recorded("0_10")), autouse=True)
def released(request, deployment, server):
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_10", deployment, server and server.client)


def test_short_list_of_woken_jobs_takes_the_gaps_that_are_still_free(deployment):
    expected = [f"follow_circuit-{number}" for number in range(LISTS["follow_circuit"])]
    for gap, label in enumerate(["wake_early-0", "wake_early-1", "wake_late-0", "wake_late-1"]):
        expected.insert(2 * gap + 1, label)

    deployment.cli("limits", "close", "woken", "wake_late")
    with deployment.running(*START, "woken"):
        until(lambda: len(deployment.runs()) >= len(expected) * len(WOKEN), "every job has run")
    for name in WOKEN:
        runs = [label for label in deployment.runs() if label.startswith(name)]
        assert runs == [f"{name}-{label}" for label in expected]


@pytest.mark.gate
def test_dead_row_of_an_export_is_still_watched_after_its_list_was_emptied(app, deployment):
    assert import_export(deployment, EXPORTS)["enqueued"] == 1
    [first] = [job for job in app.jobs(queue="by-hour", state="dead") if job.kwargs["amount"] == 0]
    dead_rows.remember(app.store, dead_rows.imports_of(app.store, "by-hour", [first.id]))
    assert import_export(deployment, EXPORTS + 1)["enqueued"] == 2
