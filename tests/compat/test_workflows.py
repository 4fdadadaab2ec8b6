"""Workflows while 0.1.0 processes are still running."""

import shutil

import pytest

from tests.support.waiting import until

from .deployment import V0_1, has_commit


@pytest.mark.skipif(not has_commit(V0_1), reason=f"needs git and a history that contains commit {V0_1}")
@pytest.mark.parametrize("server", ["spool", "valkey"], indirect=True)
def test_released_workers_leave_steps_to_current_ones(deployment, app):
    deployment.install_commit(V0_1)
    with app.workflow() as flow:
        first = flow.add("record", "first")
        flow.add("record", "second").after(first)
    with deployment.running("start", "tasks:app", "-n", "1") as master:
        until(lambda: app.get(first.id).forgiven, "the first step is postponed")
        master.terminate()
        master.wait(60)
    assert deployment.runs() == []

    shutil.rmtree(deployment.site)
    deployment.cli("start", "tasks:app", "-n", "1", "--burst")
    assert (flow.wait(0).state, deployment.runs()) == ("completed", ["first", "second"])
