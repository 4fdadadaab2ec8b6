"""The current code continues the data that only 0.11.0 and later write (see `scenario_0_11`)."""

import pytest

from batchq.job import Released
from tests.support.waiting import until

from .scenario_0_10 import START
from .scenario_0_11 import PACED, WORKER
from .snapshot import recorded, restore
from .variants import oldest_in_gate


@pytest.fixture(params=oldest_in_gate(recorded("0_11")), autouse=True)
def released(request, deployment, server):
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_11", deployment, server and server.client)


def test_pool_continues_a_paced_backlog_and_the_work_of_lost_masters(app, deployment):
    [circuit] = app.limits("woken")
    assert (circuit.pace, circuit.waiting) == (2.1, 3)
    expected = sorted([*PACED[2:], "delayed", "second"])
    with deployment.running(*START, "woken,timed,shared"):
        until(lambda: len(deployment.runs()) >= len(expected), "every job has run")
    assert sorted(deployment.runs()) == expected


@pytest.mark.gate
def test_job_whose_limit_was_removed_keeps_its_place(app):
    store = app.store
    store.register("unlimited", WORKER, 60_000)
    [first] = store.claim("unlimited", WORKER, 1, 0).claims
    store.acknowledge("unlimited", WORKER, [Released(first)])
    assert [claim.id for claim in store.claim("unlimited", WORKER, 9, 0).claims] == ["b", "c", "d"]
