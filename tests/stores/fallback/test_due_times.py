"""Delayed jobs keep their due times and their order on each way into a store.

If the host's clock differs from Redis's, each process measures the difference. Its times are then exact to about one
round trip.
"""

import time
from contextlib import closing
from math import inf

import pytest

from batchq.core.formats.states import State
from batchq.core.settings.config import Settings
from batchq.core.storage.store import RetentionPeriods
from batchq.core.util.clock import SYSTEM, ManualClock
from batchq.features.outbox.memory import _MemoryTable
from batchq.features.outbox.relay import Transfer
from batchq.features.outbox.table import StoredCall
from batchq.job import IdempotencyKey
from batchq.spool import SpoolStore, drop
from batchq.spool.drain import DatabaseDrain
from batchq.spool.inbox_format import pack_files
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.fallback.migration import migrate
from batchq.stores.memory import MemoryStore
from tests.support.operations import Q, a_job

HOUR_MS = 3_600_000


def move(jobs, called, store, path, clock=SYSTEM):
    with closing(SpoolStore(path, clock=called)) as spool:
        spool.enqueue(Q, jobs)
        assert sum(migrate(spool, store, clock=clock)) == len(jobs)


def forward(jobs, called, store, path, clock=SYSTEM):
    for first in range(0, len(jobs), 50):
        drop(path, [(Q, job) for job in jobs[first : first + 50]], clock=called)
    kind = DatabaseDrain if isinstance(store, MemoryStore) else RedisDrain
    drain = kind(store, path, RetentionPeriods(), clock=clock)
    for _ in range(0, len(jobs), 50):
        drain.run()


def relay(jobs, called, store, path, clock=SYSTEM):
    table = _MemoryTable()
    for job in jobs:
        [[body]] = pack_files([(Q, job)], IdempotencyKey(job.id, 1), called.now_us(), maybe=False)
        table.insert([StoredCall(job.id, Q, None, "", body, called.now_us() // 1000)])
    assert Transfer(lambda: store, Settings(), clock).run(table, len(jobs), inf) == len(jobs)


def delayed(store):
    return [(job.id, job.since_ms) for job in store.jobs(Q, State.DELAYED, limit=1000).jobs]


def check_due_times(send, store, path):
    called_ms = SYSTEM.now_us() // 1000 - 60_000
    jobs = [a_job(f"job{number}", delay_ms=HOUR_MS) for number in range(250)]
    send(jobs, ManualClock(called_ms), store, path)
    assert delayed(store) == [(job.id, called_ms + HOUR_MS) for job in jobs]


@pytest.mark.parametrize("send", [move, forward, relay])
def test_jobs_keep_their_due_times_in_redis(send, store, spool):
    check_due_times(send, store, spool)


@pytest.mark.parametrize("send", [forward, relay])
def test_jobs_keep_their_due_times_in_sqlite(send, spool):
    with closing(MemoryStore(clock=SYSTEM)) as store:
        check_due_times(send, store, spool)


@pytest.mark.parametrize("send", [forward, relay])
def test_job_that_is_sent_in_the_millisecond_of_its_call_is_not_due_early(send, spool):
    clock = ManualClock(HOUR_MS)
    clock.advance(0.5)
    with closing(MemoryStore(clock=clock)) as store:
        send([a_job("a", delay_ms=10)], clock, store, spool, clock)
        assert delayed(store) == [("a", HOUR_MS + 11)]


@pytest.mark.parametrize("hours", [-2, 2])
@pytest.mark.parametrize("send", [move, forward, relay])
def test_host_with_a_wrong_clock_sends_the_remaining_delay(send, hours, store, spool, monkeypatch):
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + hours * HOUR_MS * 10**6)
    before_ms = store.now_ms()
    send([a_job("a", delay_ms=4 * HOUR_MS)], ManualClock(SYSTEM.now_us() // 1000 - HOUR_MS), store, spool)
    [(_, due_ms)] = delayed(store)
    assert before_ms <= due_ms - 3 * HOUR_MS <= store.now_ms() + 1
