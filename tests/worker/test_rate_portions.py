"""How workers admit short jobs that have a rate or a limit."""

import os
from bisect import bisect_left

import pytest

from batchq import App
from batchq.core.util.clock import ManualClock
from batchq.stores.memory import MemoryStore
from batchq.system.scoreboard import Scoreboard
from batchq.worker.prefetch import Prefetch
from batchq.worker.sync import Worker
from tests.guarantees.simulation.clock import manual_time
from tests.support.pools import on_redis

APP = """
@app.job(rate="200/s")
def rated():
    note("S")
"""


def most_per_window(times, window):
    times = sorted(times)
    return max(bisect_left(times, first + window) - n for n, first in enumerate(times))


def run_jobs(monkeypatch, run_times_ms, *, round_trip_ms, **options):
    """Run a real worker on a manual clock. Return the start times of the jobs in ms, and the number of store calls."""
    clock, starts, calls = ManualClock(), [], []
    store, board, wakeup = MemoryStore(clock=clock), Scoreboard(1), os.pipe()
    monkeypatch.setattr("batchq.stores.factory.open_store", lambda *args, **options: store)

    def delay(call):
        def delayed(*args, **kwargs):
            calls.append(call)
            clock.advance(round_trip_ms)
            return call(*args, **kwargs)

        return delayed

    app = App("memory:")

    @app.job(name="work", **options)
    def work(run_ms):
        starts.append(clock.now_us() / 1000)
        clock.advance(run_ms)

    work.enqueue_many((run_ms,) for run_ms in run_times_ms)
    store.admit, store.exchange = delay(store.admit), delay(store.exchange)
    with manual_time(clock, lambda seconds: clock.advance(seconds * 1000)):
        worker = Worker(app, store, app.settings, board.slot(0), [("default", 1)], wakeup[0])
        worker._wait = lambda: (clock.advance(10), store.promote("default"), worker._feeder.ready.add("default"))
        worker._register()
        while len(starts) < len(run_times_ms):
            worker._turn()
    for fd in (board.fd, *wakeup):
        os.close(fd)
    return starts, len(calls)


@pytest.mark.parametrize(
    ("options", "round_trip_ms", "most"), [({"rate": "100000/s"}, 1, 0.5), ({"limit": 1000}, 30, 1.0)]
)
@pytest.mark.gate
def test_short_jobs_share_round_trips_if_their_limiter_has_room(monkeypatch, options, round_trip_ms, most):
    starts, calls = run_jobs(monkeypatch, [0.1] * 300, round_trip_ms=round_trip_ms, **options)
    assert calls / len(starts) <= most


@pytest.mark.gate
def test_jobs_that_were_admitted_with_a_slow_one_do_not_exceed_the_rate(monkeypatch):
    """They miss their window. The release of a prefetch that overruns would hide that, so it is turned off."""
    monkeypatch.setattr("batchq.worker.sync.OVERRUN_MS", 10_000.0)
    starts, _ = run_jobs(monkeypatch, [0.01] * 100 + [2000] + [0.01] * 500, round_trip_ms=0.1, rate="400/s")
    assert most_per_window(starts, 1000) == 400


@on_redis
def test_pool_starts_no_more_jobs_in_any_window_than_the_rate_allows(rig):
    rig.app(APP)
    jobs = rig.enqueue_many("rated", [()] * 650)
    rig.start(n=2)
    rig.until_counts(done=650)
    starts = rig.ledger.starts()
    assert sorted(start.job for start in starts) == sorted(jobs)
    # The system can suspend each worker between its last look at the clock and the handler's first line.
    assert most_per_window([start.at_ns for start in starts], 10**9) <= 200 + 2


@pytest.mark.gate
def test_distant_store_does_not_shrink_the_portions_of_short_jobs(monkeypatch):
    starts, calls = run_jobs(monkeypatch, [0.1] * 700, round_trip_ms=20, rate="1000/s")
    assert calls / len(starts) <= 0.35


#: The worker's clock advances only when a handler says that it has blocked the event loop.
KEYED_APP = """
from batchq.worker import admission, concurrent, session

now_ns = 1
admission.monotonic_ns = session.monotonic_ns = concurrent.monotonic_ns = lambda: now_ns
# Each key's share of a portion is one job, as under a low rate.
admission._on_time = lambda limiter: 0
admit = session.admit


def counted_admit(*args, **kwargs):
    with open("admissions", "a") as file:
        file.write(".")
    return admit(*args, **kwargs)


session.admit = counted_admit


@app.job(rate="1000/s", key=lambda host, blocks_ms: host, timeout=None)
async def deliver(host, blocks_ms):
    global now_ns
    note("S")
    now_ns += blocks_ms * 1_000_000
"""


@on_redis
def test_keys_share_admissions_and_keep_their_order_when_a_job_misses_its_permit(rig):
    rig.app(KEYED_APP)
    jobs = rig.enqueue_many("deliver", [(number % 10, 100 if number == 20 else 0) for number in range(200)])
    pool = rig.run_burst("-c", "50")
    assert [start.job for start in rig.ledger.starts()] == jobs
    assert rig.stats().totals["released"] > 0
    assert not pool.lines("rate_late")
    assert (rig.folder / "admissions").stat().st_size / len(jobs) <= 0.4


@pytest.mark.gate
def test_jobs_that_are_admitted_one_by_one_are_not_prefetched_beyond_their_time(monkeypatch):
    """A prefetch that overruns is released, and other workers may meanwhile have started later jobs of its keys."""
    released = []
    monkeypatch.setattr(Prefetch, "released", lambda prefetch, jobs: released.append(jobs))
    run_times_ms = [0.1 + number / 10_000 for number in range(200)]
    run_jobs(monkeypatch, run_times_ms, round_trip_ms=20, rate="10/s", key=str)
    assert sum(released) <= 10
