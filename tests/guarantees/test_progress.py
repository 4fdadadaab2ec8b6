"""A job that its limits allow does start. See `progress/__init__.py`.

On seeded workloads, each handler must start at least 90% as many jobs as under a reference scheduler, at most six
minutes later. While their limits allow another job, the jobs of a handler or key must not be passed over for more than
two minutes, or six after a change of limits. A job is passed over if a worker stays idle, or starts a job that should
come after it. These figures hold for those workloads, and do not bound the wait of a single job. If other jobs use up a
queue's rate, a handler with a lock can fall somewhat short of the 90%.

To try other seeds, set BATCHQ__TEST_SEEDS to a range such as 100-600, or to the one seed that failed.

The promise has these rare exceptions, which docs/guarantees.md only summarizes:

- A woken job waits behind the jobs that other limiters have woken earlier, up to 100 for each limiter. The jobs of a
  lock (`limit=1`) or a slow rate instead take turns with those earlier jobs. The wait is longer if there are many keys,
  or if jobs run for long.
- After a cancellation or a crash, a limiter may wake no jobs for five seconds.
- If a worker crashes, the jobs that a rate had allowed it to start still count towards that rate, even if they never
  started. A batch handler's unstarted jobs also count if the worker stops between two calls of the handler. A job's
  `cost` is also not always refunded.
- While a queue's only master process is suspended, as by `SIGSTOP`, idle workers find its delayed and waiting jobs by
  checking one of their queues every six seconds. A job that becomes due can then start up to six seconds late for each
  queue of the pool, so 48 seconds with eight queues. A second pool for the same queues prevents that delay.
- In a queue with a limit of its own, webhooks can wait behind jobs that were enqueued later.

After a limit is changed in the code, waiting jobs can take more than five minutes to follow it:

- Every 100 keys with waiting jobs add at least a second.
- If workers with the old code still run five minutes after the last worker has started, jobs can wait until their old
  limit allows them.
"""

import random

import pytest

from batchq import Limit
from tests.guarantees.progress.schedulers import MAX_WAIT_AFTER_CHANGE_MS, Naive, OnStore
from tests.guarantees.progress.workloads import HOUR, MINUTE, SECOND, Job, Workload, draw_workload, key_of
from tests.support.seeds import ARE_SEEDS_ASKED, asked_seeds
from tests.support.servers import flavours
from tests.support.stores import Backend


def seeded_runs():
    """The memory store has the spool's engine. By default, only one of its seeds is not `slow`."""
    for kind in ("memory", *flavours()):
        for seed in asked_seeds("0-11"):
            is_slow = not ARE_SEEDS_ASKED and (kind, seed) != ("memory", 1)
            yield pytest.param(kind, seed, marks=[pytest.mark.slow] if is_slow else [])


@pytest.fixture
def engine(kind, tmp_path, prefix, servers):
    backend = Backend(kind, tmp_path, prefix, servers)
    yield backend
    backend.close()


def count_before(times_ms, end_ms):
    return sum(at_ms < end_ms for at_ms in times_ms)


def compare(load, engine):
    """Run a workload on both schedulers, and compare each handler's starts after each hour and at the end."""
    naive, real = Naive(load).run(), OnStore(load, engine).run()
    for end_ms in [*range(HOUR, load.length_ms, HOUR), load.length_ms]:
        for handler, starts_ms in naive.starts_ms.items():
            expected = count_before(starts_ms.values(), end_ms)
            started = count_before(real.starts_ms[handler].values(), end_ms + MAX_WAIT_AFTER_CHANGE_MS)
            assert started >= 0.9 * expected, f"{handler} has started {started} of {expected} jobs at {end_ms}"
    return real


@pytest.mark.parametrize(("kind", "seed"), list(seeded_runs()))
@pytest.mark.gate
def test_allowed_jobs_start(engine, seed):
    compare(draw_workload(seed), engine)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["memory", *flavours()])
def test_keys_take_turns_when_their_rates_allow_more_than_the_workers_can_do(engine):
    load = Workload(HOUR, 1, {"send": [Limit("1/30s", key=key_of)]})
    load.jobs = [Job(str(n), "send", 11 * MINUTE, 5 * SECOND if n >= 12 else 1, key=n % 12) for n in range(240)]
    compare(load, engine)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["memory", *flavours()])
@pytest.mark.parametrize(("own", "shared"), [(Limit("30/m"), Limit(limit=2)), (Limit(limit=2), Limit("30/m"))])
def test_backlog_does_not_travel_between_the_limits_of_a_handler_and_its_queue(engine, own, shared):
    rng, load = random.Random(0), Workload(12 * MINUTE, 4, {"send": [own], "queue": [shared]})
    load.jobs = [Job(str(n), "send", 0, rng.choice([SECOND] * 9 + [10 * SECOND])) for n in range(500)]
    real = compare(load, engine)
    settled_ms = 3 * MINUTE
    claims = sum(at_ms >= settled_ms for at_ms in real.repeated_claims_ms)
    starts = sum(at_ms >= settled_ms for at_ms in real.starts_ms["send"].values())
    assert claims <= 3 * starts


@pytest.mark.gate
@pytest.mark.parametrize("kind", ["memory", *(pytest.param(kind, marks=pytest.mark.slow) for kind in flavours())])
@pytest.mark.parametrize("limit", [Limit(limit=1), pytest.param(Limit("1/2s"), marks=pytest.mark.slow)])
def test_woken_backlog_does_not_slow_another_limit(engine, limit):
    """After a minute, the rate of `fetch` has room for 200 jobs at once, as a circuit has when it closes."""
    load = Workload(90 * SECOND, 4, {"send": [limit], "fetch": [Limit("200/m")]})
    kinds = [("send", 2 * SECOND)] * 50 + [("fetch", 1)] * 200 + [("fetch", 500)] * 200
    load.jobs = [Job(str(n), handler, 0, duration_ms) for n, (handler, duration_ms) in enumerate(kinds)]
    runs = Naive(load).run(), OnStore(load, engine).run()
    for handler in load.limits:
        expected, started = (sum(at_ms > MINUTE for at_ms in run.starts_ms[handler].values()) for run in runs)
        assert started >= 0.8 * expected > 0, handler
