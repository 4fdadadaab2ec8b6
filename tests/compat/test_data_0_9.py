"""The current code continues the data that only 0.9.0 and later write (see `scenario_0_9`)."""

import pytest

from batchq.stores import dead_rows
from tests.support.waiting import until

from .deployment import enqueue
from .scenario_0_9 import EACH, EXPORTS, START, WOKEN, import_export
from .snapshot import recorded, restore
from .variants import oldest_in_gate

#: The release has woken this many jobs of each line. The others still wait.
ALREADY_WOKEN = {"plain": 30, "grouped": 30, "urgent": EACH}


@pytest.fixture(params=oldest_in_gate(recorded("0_9")), autouse=True)
def released(request, deployment, server):
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_9", deployment, server and server.client)


def test_woken_jobs_keep_their_order_and_failed_workflows_continue(app, deployment, released):
    expected = {name: [f"{name}-first", f"{name}-second"] for name in released["workflows"]}
    for name, options in WOKEN.items():
        enqueue(app, "follow_circuit", f"new-{name}", queue="woken", **options)
        expected[name] = [f"{name}-{number}" for number in range(EACH)]
    for job in list(app.jobs(queue="default", state="dead")):
        app.requeue(job.id)

    total = sum(map(len, expected.values())) + len(WOKEN)
    with deployment.running(*START, "woken,default"):
        until(lambda: len(deployment.runs()) >= total, "every job has run")
    runs = deployment.runs()
    assert {name: [label for label in runs if label.startswith(name)] for name in expected} == expected
    assert len(runs) == total
    # A new job can pass the jobs that still wait, if the master wakes them between its claim and its admission.
    for name, count in ALREADY_WOKEN.items():
        assert runs.index(f"new-{name}") > runs.index(f"{name}-{count - 1}")


@pytest.mark.gate
def test_later_exports_notice_that_a_dead_row_of_the_first_was_deleted(app, deployment):
    assert import_export(deployment, EXPORTS)["enqueued"] == 1
    [first] = [job for job in app.jobs(queue="by-hour", state="dead") if job.kwargs["amount"] == 0]
    dead_rows.remember(app.store, dead_rows.imports_of(app.store, "by-hour", [first.id]))
    assert import_export(deployment, EXPORTS + 1)["enqueued"] == 2
