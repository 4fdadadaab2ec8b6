"""The current code continues the data that only 0.7.0 and later write (see `scenario_0_7`)."""

import pytest

from .scenario_0_7 import LABELS, START, import_rows
from .snapshot import recorded, restore
from .variants import oldest_in_gate


@pytest.fixture(params=oldest_in_gate(recorded("0_7")))
def released(request, deployment, server):
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_7", deployment, server and server.client)


def test_each_packed_row_runs_once_for_its_owner(app, deployment, released):
    north, south = (app.get_import("by-owner", group=tenant, metadata={"tenant": tenant}) for tenant in LABELS)
    assert [row[-1] for row in north.failed().rows] == ["bad", "bad", "crash"]
    assert south.progress().waiting == 5

    for job in list(app.jobs(queue="north", state="dead")):
        app.requeue(job.id)
    deployment.cli(*START, "north,south,default")
    expected = [f"{tenant} {label}" for tenant, labels in LABELS.items() for label in (*labels, "complete")]
    assert sorted(released["runs"] + deployment.runs()) == sorted(expected)
    assert (north.progress().completed, south.progress().completed) == (8, 5)

    import_rows(deployment, "south", [*LABELS["south"], "bad"], "--only-changed")
    assert app.get_import("by-owner", group="south", metadata={"tenant": "south"}).progress().waiting == 1
