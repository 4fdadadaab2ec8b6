"""Runs schedulers as masters do, and ends their jobs."""

from batchq import App
from batchq.features.schedules.outcomes import record_attempt
from batchq.features.schedules.queries import (
    list_schedules,
)
from batchq.features.schedules.scheduler import Scheduler, run_stored
from batchq.job import Buried, Completed
from tests.support.operations import Q, register_worker, take


def master(store, names=("s",), queue=Q, **options):
    """Start a scheduler. Returns a function that lets it do everything that is due."""
    app = App("memory:")
    for name in names:
        app.schedule(app.call("send").options(queue=queue), name=name, **options)
    scheduler = Scheduler(store, queue, app.registry.schedules.values())

    def run():
        assert any(scheduler.run() for _ in range(50))

    run.scheduler = scheduler
    run()
    return run


def run_all_stored(store):
    """Do everything that is due for stored schedules, as a master does."""
    for queue in store.scheduled_queues(stored=True):
        assert any(run_stored(store, queue) != 0 for _ in range(50))


def tick(clock, *masters, ms=1000):
    clock.advance(ms)
    for run in masters:
        run()


def counts(store):
    [one] = list_schedules(store)
    assert one.runs == store.stats(Q).totals["enqueued"]
    return one.runs, one.missed, one.overlapped


ERROR = b'{"kind":"ValueError","error":"no","attempt":1,"at_ms":1}'


COMPLETE = Completed


BURY = lambda claim: Buried(claim, "buried", ERROR)  # noqa: E731


def end(store, outcome_of, duration_ms=250):
    """Run the next job as a worker would."""
    [claim] = take(store, register_worker(store))
    outcome = outcome_of(claim)
    [code] = store.acknowledge(Q, "w1", [outcome])
    record_attempt(store, outcome, code, duration_ms)
    return claim.id
