"""The current code continues the data that only 0.6.0 and later write (see `scenario_0_6`)."""

import pytest

from .scenario_0_5 import import_command
from .scenario_0_6 import EXPORTS, LARGE_VALUES, START
from .snapshot import recorded, restore
from .variants import oldest_in_gate


@pytest.fixture(params=oldest_in_gate(recorded("0_6")), autouse=True)
def released(request, deployment, server, monkeypatch):
    deployment.env["BATCHQ_BLOBS"] = str(deployment.folder / "blobs")
    monkeypatch.setenv("BATCHQ_BLOBS", deployment.env["BATCHQ_BLOBS"])
    restore(f"{request.param}-{'redis' if server else 'spool'}-0_6", deployment, server and server.client)


def test_blobs_arrive_unchanged_and_requeued_parents_run_only_their_dead_children(app, deployment):
    parents = ("died-once", "died-twice")
    for label in parents:
        app.requeue(label)
    deployment.cli(*START, "large,parts")
    for state in ("completed", "pending"):
        assert {kind: app.ref(f"{state}-{kind}").result(0) for kind in LARGE_VALUES} == LARGE_VALUES
    for label in parents:
        assert app.ref(label).result(0) == [f"{label}-good", f"{label}-bad"]
    assert sorted(deployment.runs()) == ["died-once-bad", "died-twice-bad"]


@pytest.mark.gate
def test_series_of_imports_continues_and_offers_a_dropped_row_again(app, deployment):
    for rows in EXPORTS:
        deployment.cli(*import_command(deployment, "by-day", rows), "--only-changed")
    assert [job.kwargs for job in app.jobs(queue="by-day")] == [{"label": "bo", "amount": 20}]

    command = import_command(deployment, "by-hour", EXPORTS[1])
    report = deployment.json(*command, "--only-changed", "--id", "{label}")[-1]
    assert (report["enqueued"], report["duplicates"]) == (0, 1)
