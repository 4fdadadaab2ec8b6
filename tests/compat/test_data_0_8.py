"""The current code continues the jobs that a release left behind each kind of limit (see `scenario_0_8`)."""

import pytest

from tests.support.waiting import until

from .deployment import enqueue
from .scenario_0_8 import HANDLERS, START, WAITING, count_waiting
from .snapshot import recorded, restore
from .variants import oldest_in_gate


@pytest.fixture(params=oldest_in_gate(recorded("0_8")))
def released(request, deployment, server):
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_8", deployment, server and server.client)


def test_limits_hold_until_they_are_lifted_and_each_waiting_job_runs_once(app, deployment, released):
    assert count_waiting(app) == released["waiting"]
    for handler, queue in HANDLERS.items():
        enqueue(app, handler, f"{handler}-new", queue=queue)
    labels = [f"{handler}-{name}" for handler in HANDLERS for name in (*WAITING, "new")] + ["by_lock-first"]
    locked = sorted(label for label in labels if label.startswith("by_lock"))
    still_waiting = {name: count + 1 for name, count in released["waiting"].items() if name != "by_lock"}

    with deployment.running(*START, "-n", "1"):
        until(lambda: sorted(deployment.runs()) == locked, "only the lost worker's lock is freed")
        until(lambda: count_waiting(app) == still_waiting, "the new jobs wait with the release's")
        assert sorted(deployment.runs()) == locked

        for name in ("by_rate", "by_key:north", "by_cost/tokens", "by_second_limit/second"):
            app.set_limit(name, queue="limits", rate="100/d")
        app.set_limit(queue="rated_queue", rate="100/d")
        app.reset_limit("by_override", queue="limits")
        deployment.cli("limits", "close", "limits", "by_breaker")
        until(lambda: len(deployment.runs()) >= len(labels), "every job has run")
    assert sorted(deployment.runs()) == sorted(labels)
