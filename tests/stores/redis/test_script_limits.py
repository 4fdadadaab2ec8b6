"""Each script call does a bounded amount of work, because Redis serves no other client meanwhile."""

from contextlib import closing
from typing import Any

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.job import Buried, Completed, Page
from batchq.stores.maintenance import delete_old
from batchq.stores.redis.store import RedisStore
from tests.support.operations import DAY_MS, Q, a_job, active, listed, nonzero, register_worker
from tests.support.servers import Server


@pytest.mark.gate
@pytest.mark.parametrize("denied", [[], ["-lpos"], ["-lset"]])
def test_cancel_and_purge_scan_a_long_queue_in_several_calls(redis_server, store, prefix, monkeypatch, denied):
    monkeypatch.setattr("batchq.stores.redis.store.MAX_PENDING_SCAN", 5000)
    register_worker(store)
    active(store, "running")
    ids = [f"a{n}" for n in range(6000)]
    store.enqueue(Q, [a_job(id) for id in ids])
    client = redis_server.client
    client.execute_command("ACL", "SETUSER", prefix, "on", ">pw", "~*", "+@all", *denied)

    def script_calls() -> int:
        return int(client.info("commandstats")["cmdstat_evalsha"]["calls"])

    cancelled, purged = ["a5999", "a3000", "a10", "a11", "a1500"], ["a2", "a4500", "a5998", "a5990"]
    with closing(RedisStore(redis_server.url.replace("//", f"//{prefix}:pw@"), prefix=prefix)) as user:
        before = script_calls()
        codes = user.cancel(Q, ["running", *cancelled, "a10", "missing"])
        assert codes == [ResultCode.MARKED, *[ResultCode.CANCELLED] * 5, ResultCode.UNKNOWN, ResultCode.UNKNOWN]
        assert script_calls() - before >= 4
        before = script_calls()
        assert user.purge(Q, State.PENDING, ["running", *purged, "a2"]) == 4
        assert script_calls() - before >= 3
    client.acl_deluser(prefix)
    assert store.monitor().ids(Q, State.PENDING) == [id for id in ids if id not in cancelled + purged]
    assert nonzero(store) == {"enqueued": 6001, "cancelled": 5, "purged": 4}


@pytest.mark.gate
def test_neighbouring_jobs_behind_a_long_queue_share_one_scan(redis_server, store, prefix):
    pending = f"{prefix}:{{{Q}}}:pending"
    redis_server.client.rpush(pending, *(f"other{n}" for n in range(130_000)))
    ids = [f"a{n}" for n in range(960)]
    store.enqueue(Q, [a_job(id) for id in ids])
    before = redis_server.client.info("commandstats").get("cmdstat_lrem", {"calls": 0})["calls"]
    assert store.cancel(Q, ids) == [ResultCode.CANCELLED] * len(ids)
    assert redis_server.client.info("commandstats")["cmdstat_lrem"]["calls"] - before == 2
    assert redis_server.client.llen(pending) == 130_000
    redis_server.client.delete(pending)


def test_ids_misses_no_job_while_workers_claim(store, monkeypatch):
    monkeypatch.setattr("batchq.stores.redis.monitor._IDS_PER_CALL", 20)
    register_worker(store)
    ids = [f"a{n}" for n in range(400)]
    store.enqueue(Q, [a_job(id) for id in ids])
    query, claimed = store._query, []

    def claim_after_each_page(queue, *commands):
        replies = query(queue, *commands)
        if commands[0][0] == "LRANGE":
            claimed.extend(store.claim(Q, "w1", 7, len(claimed)).claims)
        return replies

    monkeypatch.setattr(store, "_query", claim_after_each_page)
    assert store.monitor().ids(Q, State.PENDING) == ids
    assert 0 < len(claimed) < len(ids)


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
    store = CountingStore(redis_server.url, prefix=prefix)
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
