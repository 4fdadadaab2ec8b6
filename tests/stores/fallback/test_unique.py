"""Unique keys and deadlines with lost replies, the fallback spool and a migration to Redis."""

from batchq import App, State
from batchq.core.formats import record
from batchq.core.storage.store import RetentionPeriods
from batchq.core.util.clock import SYSTEM, ManualClock
from batchq.job import Buried
from batchq.spool import SpoolStore
from batchq.spool.inbox import drop
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.fallback.migration import migrate
from tests.contract.policies import offer, with_policy
from tests.support.operations import Q, a_job, listed, read
from tests.support.proxy import Proxy
from tests.support.waiting import until

HOUR_MS = 3_600_000


def test_lost_reply_keeps_the_id_and_created(redis_server, prefix):
    with Proxy(redis_server.port) as proxy, App(proxy.url, prefix=prefix, fallback=False) as app:
        app.enqueue("send", unique="loads the script")
        refs = []
        for _ in range(2):
            proxy.cut_before = proxy.replies + 1
            refs.append(app.enqueue("send", unique="k"))
            assert proxy.replies > proxy.cut_before
        assert [(ref.id, ref.created) for ref in refs] == [(refs[0].id, True), (refs[0].id, False)]


def test_forwarding_drops_duplicates_and_counts_the_time_in_the_spool(store, spool):
    offer(store, with_policy(a_job("holder"), unique="k"))
    jobs = [
        with_policy(a_job("duplicate"), unique="k"),
        with_policy(a_job("late"), ttl_ms=HOUR_MS // 2),
        with_policy(a_job("timely"), ttl_ms=2 * HOUR_MS),
        *(with_policy(a_job(f"call{n}", n), unique="doc", debounce_ms=HOUR_MS // 2) for n in range(3)),
    ]
    an_hour_ago = ManualClock(SYSTEM.now_us() // 1000 - HOUR_MS)
    for job in jobs:
        drop(str(spool), [(Q, job)], clock=an_hour_ago)
    assert RedisDrain(store, str(spool), RetentionPeriods()).run().files == 6
    store.expire(Q, store.promote(Q).overdue)
    assert listed(store, State.DEAD) == ["late"]
    assert listed(store, State.PENDING) == ["holder", "timely", "call0"]
    assert read(store, "call0").args == [2]


def test_migrated_jobs_keep_their_keys_and_deadlines(store, spool):
    source = SpoolStore(spool)
    source.enqueue(Q, [with_policy(a_job("a"), unique="k"), with_policy(a_job("late"), deadline_ms=1)])
    assert sum(migrate(source, store)) == 2
    source.close()
    assert offer(store, with_policy(a_job("b"), unique="k")) == "a"
    assert until(lambda: store.promote(Q).overdue, "the deadline has passed") == ("late",)


def test_migrated_sequence_keeps_its_order_and_its_delays(store, spool):
    def step(job_id, **options):
        job = a_job(job_id, **options)
        return job._replace(row=record.with_policy(job.row, {"sequence": job_id[0], "halt": True}))

    source = SpoolStore(spool)
    source.enqueue(Q, [step("h0"), step("h1")])
    source.register(Q, "w", HOUR_MS)
    source.acknowledge(Q, "w", [Buried(*source.claim(Q, "w", 1, 0).claims, "buried", b"")])
    source.enqueue(Q, [step("a0", delay_ms=HOUR_MS), step("a1"), step("a2", delay_ms=2 * HOUR_MS), step("a3")])
    assert sum(migrate(source, store)) == 4
    assert listed(source, State.DELAYED) == ["h1"]
    source.close()
    for job_id, hours in (("a0", 1), ("a1", 0), ("a2", 2), ("a3", 0)):
        job = read(store, job_id)
        assert not job.blocked
        assert round((job.since_ms - store.now_ms()) / HOUR_MS) == hours
        store.cancel(Q, [job_id])
