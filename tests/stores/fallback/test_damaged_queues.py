"""Forwarding spooled jobs to a queue whose Redis keys are damaged."""

import pytest

from batchq.core.storage.store import RetentionPeriods
from batchq.core.util.clock import ManualClock
from batchq.errors import StoreCorrupt, StoreVersion
from batchq.spool import drop
from batchq.stores.fallback.forward import CALL_JOBS, RedisDrain
from tests.stores.redis.keys import pending
from tests.support.spools import a_job


@pytest.mark.parametrize("max_files", [2, 500])
@pytest.mark.parametrize(("name", "error"), [("rows", StoreCorrupt), ("version", StoreVersion)])
def test_damaged_queue_keeps_its_files_and_others_are_forwarded(
    redis_server, store, prefix, spool, max_files, name, error
):
    key, clock = f"{prefix}:{{bad}}:{name}", ManualClock()
    redis_server.client.set(key, 99)
    for job_id in "abcd":
        drop(spool, [("bad", a_job(job_id))])
    drop(spool, [("good", a_job("e"))])
    forwarder = RedisDrain(store, spool, RetentionPeriods(), clock=clock)
    assert forwarder.run(max_files) == (1, 1, 0)
    assert pending(redis_server, "good", prefix) == ["e"]
    assert isinstance(forwarder.blocked_by, error)
    assert forwarder.waiting() == 4

    redis_server.client.delete(key)
    clock.advance(5000)
    assert forwarder.run() == (4, 4, 0)
    assert sorted(pending(redis_server, "bad", prefix)) == list("abcd")
    assert forwarder.blocked_by is None


def test_later_chunk_of_a_file_does_not_hide_a_failed_one(redis_server, store, prefix, spool):
    key = f"{prefix}:{{mail}}:delayed"
    redis_server.client.set(key, "text")
    drop(spool, [("mail", a_job()._replace(delay_ms=3_600_000)), *(("mail", a_job()) for _ in range(CALL_JOBS))])
    assert RedisDrain(store, spool, RetentionPeriods()).run().files == 0
    redis_server.client.delete(key)
    assert RedisDrain(store, spool, RetentionPeriods()).run().files == 1
    assert len(pending(redis_server, "mail", prefix)) == CALL_JOBS
