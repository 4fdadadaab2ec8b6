"""Runs the test harness on every store, with the contract suite's manual clock."""

from types import SimpleNamespace

import pytest


@pytest.fixture
def jobs(app, ground, monkeypatch):
    clock = SimpleNamespace(advance=ground.advance, now_us=ground._clock.now_us, monotonic=ground._clock.monotonic)
    store = ground.open()
    clock.close = lambda: None
    monkeypatch.setattr("batchq.testing.block.HarnessClock", lambda start, patch_time: clock)
    monkeypatch.setattr("batchq.testing.harness.HarnessStore", lambda limits, clock: ground.another(store))
    with app.testing() as harness:
        yield harness


def enqueued(store):
    return sum(store.stats(queue).totals["enqueued"] for queue in store.queues())


def states(flow):
    return [step.state for step in flow.steps()]
