"""Each script call does a bounded amount of work, because Redis serves no other client meanwhile."""

from __future__ import annotations

from typing import Any

import pytest

from batchq.core.states import ResultCode, State
from batchq.job import Buried, Completed, Page
from batchq.stores.maintenance import delete_old
from batchq.stores.redis.store import RedisStore
from tests.support.operations import DAY_MS, Q, a_job, active, listed, nonzero, register_worker
from tests.support.servers import Server


def test_cancel_and_purge_scan_a_long_queue_in_several_calls(
    redis_server: Server, store: RedisStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("batchq.stores.redis.store.MAX_PENDING_SCAN", 5000)
    ids = [f"a{n}" for n in range(1000)]
    store.enqueue(Q, [a_job(id) for id in ids])

    def script_calls() -> int:
        return int(redis_server.client.info("commandstats")["cmdstat_evalsha"]["calls"])

    before = script_calls()
    assert store.cancel(Q, ids[900:]) == [ResultCode.CANCELLED] * 100
    assert script_calls() - before >= 20
    before = script_calls()
    assert store.purge(Q, State.PENDING, ids[800:900]) == 100
    assert script_calls() - before >= 16
    assert listed(store, State.PENDING) == ids[:800]
    assert nonzero(store) == {"enqueued": 1000, "cancelled": 100, "purged": 100}


def test_expired_custom_ids_are_removed_in_chunks(redis_server: Server, store: RedisStore, prefix: str) -> None:
    given = f"{prefix}:{{{Q}}}:given"
    # Most of the ids expired in the same millisecond.
    redis_server.client.zadd(given, {f"id-{n}": 1000 + max(0, n - 20_000) for n in range(25_000)})
    left = [25_000]
    while left[-1]:
        store.promote(Q)
        left.append(redis_server.client.zcard(given))
    assert left == [25_000, 4999, 0]


class CountingStore(RedisStore):
    """Counts the jobs that are read."""

    jobs_read = 0

    def jobs(self, *args: Any, **kwargs: Any) -> Page:
        page = super().jobs(*args, **kwargs)
        self.jobs_read += len(page.jobs)
        return page


def test_retention_does_not_load_jobs(redis_server: Server, prefix: str) -> None:
    store = CountingStore(redis_server.url, prefix=prefix, patience_s=30)
    register_worker(store)
    for n in range(20):
        store.acknowledge(Q, "w1", [Buried(active(store, f"dead-{n}"), "buried", b"")])
        store.acknowledge(Q, "w1", [Completed(active(store, f"done-{n}"), b"1", DAY_MS)])
    store.jobs_read = 0
    assert not sum(delete_old(store, Q, dead_keep_ms=DAY_MS, dead_limit=20))
    assert sum(delete_old(store, Q, dead_keep_ms=DAY_MS, dead_limit=7)) == 13
    assert store.jobs_read == 0
    assert listed(store, State.DEAD) == [f"dead-{n}" for n in range(13, 20)]
    store.close()
