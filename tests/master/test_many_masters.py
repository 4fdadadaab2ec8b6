"""Masters share their work, and one that fails delays it by at most a second."""

from unittest.mock import Mock

import pytest

from batchq import State
from batchq.core.formats.workflows import LEFT_MS, WorkflowChange
from batchq.features.metrics import store_metrics
from batchq.features.workflows.forwarder import forward
from batchq.job import Completed, Released
from batchq.master import shared_metrics
from batchq.master.shared_metrics import FEW_POOLS, MAX_AGE_MS, SharedMetrics
from tests.support.dependencies import require
from tests.support.fleets import scrape
from tests.support.operations import DAY_MS, Q, a_job, put, register_worker, take

MANY_QUEUES = [*(f"other{number}" for number in range(99)), Q]


def poll(fleet):
    return fleet.store.workflows().poll(Q, share=True)


# -- delayed jobs


def set_timers_and_exit(fleet):
    for name in "abc":
        assert not fleet.store.promote(Q, master=name).is_left_to_others


def test_only_three_masters_wake_for_a_job(fleet):
    put(fleet.store, a_job(delay_ms=500))
    set_timers_and_exit(fleet)
    assert fleet.store.promote(Q, master="d")[1:] == (500, (), (), True)
    assert not fleet.store.promote(Q, master="b").is_left_to_others
    assert not fleet.store.promote(Q).is_left_to_others


@pytest.mark.parametrize("queues", [[Q], MANY_QUEUES], ids=["one queue", "many queues"])
def test_job_is_at_most_a_second_late_if_the_masters_with_timers_are_gone(fleet, queues):
    fleet.start_masters(1, queues)
    put(fleet.store, a_job(delay_ms=500))
    set_timers_and_exit(fleet)
    fleet.masters[0].sweeper.on_notification([Q])
    fleet.run_for(1500, step_ms=50)
    assert fleet.counts.pending == 1


def test_job_is_punctual_if_the_masters_that_first_saw_it_have_exited(fleet):
    put(fleet.store, a_job(delay_ms=2500))
    set_timers_and_exit(fleet)
    fleet.start_masters(1)
    fleet.run_for(1550, step_ms=50)
    assert fleet.counts.pending == 1


def test_full_server_still_promotes_and_advances_workflows(fleet):
    fleet.submit_chains(1)
    fleet.complete_ready_jobs()
    put(fleet.store, a_job(delay_ms=500))
    fleet.backend.set_full(True)
    assert fleet.store.promote(Q, master="a").next_in_ms == 500
    assert len(poll(fleet).entries) == 1


# -- workflows


@pytest.fixture
def abandoned_event(fleet):
    """An event that a master has polled just before it was killed."""
    fleet.submit_chains(1)
    fleet.complete_ready_jobs()
    assert poll(fleet).entries


@pytest.mark.parametrize("queues", [[Q], MANY_QUEUES], ids=["one queue", "many queues"])
def test_event_of_a_killed_master_is_applied_within_a_second(fleet, request, queues):
    fleet.start_masters(1, queues)
    request.getfixturevalue("abandoned_event")
    fleet.masters[0].sweeper.on_notification([Q])
    fleet.masters[0].run()
    assert fleet.counts.pending == 0
    fleet.run_for(950, step_ms=50)
    assert fleet.counts.pending == 1


def test_master_that_keeps_failing_cannot_keep_an_event(fleet, abandoned_event):
    fleet.backend.advance(LEFT_MS)
    assert poll(fleet).entries == poll(fleet).entries != []


def test_newer_events_do_not_wait_for_one_that_was_left(fleet, abandoned_event):
    fleet.submit_chains(1)
    fleet.complete_ready_jobs()
    list(forward(fleet.store, Q, on_left=Mock()))
    assert fleet.counts.pending == 1


def test_run_that_never_ends_returns_to_an_event_that_it_has_left(fleet, abandoned_event):
    fleet.submit_chains(1)
    fleet.complete_ready_jobs()
    work = forward(fleet.store, Q, on_left=Mock())
    next(work)
    fleet.backend.advance(LEFT_MS)
    list(work)
    assert fleet.counts.pending == 2


def test_event_is_not_left_after_the_clock_is_set_back(fleet, abandoned_event):
    fleet.backend.advance(-DAY_MS)
    assert poll(fleet).entries


def test_burst_does_not_end_while_another_master_has_an_event(fleet, request):
    fleet.start_masters(1)
    request.getfixturevalue("abandoned_event")
    [master] = fleet.masters
    assert not master.sweeper.run_visitors(Q)
    fleet.run_for(1000, step_ms=500)
    assert master.events.has_work()
    assert not master.sweeper.run_visitors(Q)
    assert not master.events.has_work()


def test_burst_does_not_wait_for_workflows_that_expire(fleet):
    """Those of a busy hour expire during an hour too, so one has always just become due."""
    fleet.start_masters(1)
    [master] = fleet.masters
    with fleet.app.workflow(keep="1m") as flow:
        flow.add(fleet.step)
    fleet.complete_ready_jobs()
    master.sweeper.run_visitors(Q)
    fleet.backend.advance(60_000)
    assert not master.sweeper.run_visitors(Q)
    assert not master.events.has_work()
    assert fleet.client.zcard(fleet.store._keys.of(Q, "workflows")) == 0


@pytest.mark.gate
def test_masters_take_different_parts_of_a_backlog(fleet):
    fleet.submit_chains(130)
    fleet.complete_ready_jobs()
    assert [len(poll(fleet).entries) for _ in range(3)] == [128, 2, 0]


def test_large_workflow_that_its_producer_hands_over_starts_at_once(fleet):
    with fleet.app.workflow() as flow:
        for _ in range(1000):
            flow.add(fleet.step)
    assert fleet.counts.pending < 1000
    list(forward(fleet.store, Q, on_left=Mock()))
    assert fleet.counts.pending == 1000


def test_slow_process_cannot_keep_a_workflow_by_committing(fleet):
    storage = fleet.store.workflows()
    assert storage.commit(Q, [("flow", WorkflowChange(b"", b"1", {}))]) == [True]
    assert poll(fleet)[1:4] == ([], False, True)
    fleet.backend.advance(LEFT_MS)
    assert storage.commit(Q, [("flow", WorkflowChange(b"1", b"2", {}))]) == [True]
    assert poll(fleet).due == ["flow"]


# -- reads


def test_read_follows_a_job_from_worker_to_worker(fleet):
    def place():
        job = fleet.store.get(Q, "a")
        return job.state, job.worker

    fleet.grow(10)
    put(fleet.store, "a")
    assert place() == (State.PENDING, "")
    [claim] = take(fleet.store)
    assert place() == place() == (State.ACTIVE, "w1")
    fleet.store.acknowledge(Q, "w1", [Released(claim)])
    assert place() == (State.PENDING, "")
    [claim] = take(fleet.store, register_worker(fleet.store, "w2", lease_ms=2 * DAY_MS))
    assert place() == (State.ACTIVE, "w2")
    assert [job.id for job in fleet.store.jobs(Q, State.ACTIVE).jobs] == ["a"]
    fleet.store.acknowledge(Q, "w2", [Completed(claim)])
    assert fleet.store.get(Q, "a") is None


@pytest.mark.parametrize("deleted", [("meta",), ("pending", "rows")])
def test_running_jobs_are_counted_exactly_after_a_manual_deletion(fleet, deleted):
    fleet.grow(70)
    put(fleet.store, *"abcde")
    take(fleet.store, want=2)
    fleet.client.delete(*(fleet.store._keys.of(Q, name) for name in deleted))
    assert fleet.counts.active == 2


# -- metrics


@pytest.fixture
def pools(fleet, monkeypatch):
    """The metrics of two pools in a large fleet, after their first scrapes."""
    require("prometheus_client")
    monkeypatch.setattr(shared_metrics, "monotonic", fleet.backend._clock.monotonic)
    fleet.grow(FEW_POOLS + 1)
    put(fleet.store, "a")
    pools = SharedMetrics(fleet.store), SharedMetrics(fleet.store)
    for metrics in pools:
        scrape(fleet, metrics)
    return pools


def pending_in(text):
    [line] = (line for line in text.splitlines() if line.startswith(f'batchq_jobs{{queue="{Q}",state="pending"}}'))
    return float(line.split()[-1])


def test_scrape_reuses_the_count_of_another_pool_for_five_seconds(fleet, pools):
    counted = store_metrics(fleet.store)
    put(fleet.store, "b")
    fleet.backend.advance(MAX_AGE_MS)
    assert scrape(fleet, pools[0]) == counted
    fleet.backend.advance(1)
    assert pending_in(scrape(fleet, pools[0])) == 2


def test_small_fleet_counts_in_every_scrape(fleet, pools):
    fleet.store.publish("host0", {}, 0)
    fleet.backend.advance(MAX_AGE_MS + 1)
    scrape(fleet, pools[0])
    put(fleet.store, "b")
    assert pending_in(scrape(fleet, pools[0])) == 2


def test_pool_with_an_outage_counts_for_itself(fleet, pools):
    put(fleet.store, "b")
    assert pending_in(scrape(fleet, pools[0], may_reuse=False)) == 2


def test_count_that_lacks_a_queue_is_not_shared(fleet, pools):
    version = fleet.store._keys.of(Q, "version")
    fleet.backend.advance(MAX_AGE_MS + 1)
    fleet.client.set(version, 99)
    assert f'batchq_queue_up{{queue="{Q}"}} 0' in scrape(fleet, pools[0])
    fleet.client.delete(version)
    assert pending_in(scrape(fleet, pools[1])) == 1


def test_counters_do_not_go_back_when_a_slower_pool_saves_an_older_count(fleet, pools):
    older = fleet.store.expiring_value(shared_metrics._KEY)
    fleet.backend.advance(1000)
    put(fleet.store, "b")
    scrape(fleet, pools[0], may_reuse=False)
    fleet.store.save_expiring_value(shared_metrics._KEY, older, MAX_AGE_MS)
    assert pending_in(scrape(fleet, pools[0])) == 2


def test_scrape_works_with_a_damaged_count_on_a_full_server(fleet, pools):
    fleet.store.save_expiring_value(shared_metrics._KEY, b"damaged", DAY_MS)
    fleet.backend.set_full(True)
    assert pending_in(scrape(fleet, pools[0])) == 1
