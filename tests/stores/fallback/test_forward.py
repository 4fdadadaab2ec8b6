"""Forwarding spooled jobs to Redis exactly once."""

import json
import os
from pathlib import Path

import pytest

from batchq.core.formats.states import State
from batchq.core.storage.store import Ingested, RetentionPeriods
from batchq.core.util.clock import ManualClock
from batchq.job import IdempotencyKey, NewJob, new_id, pack_row, random_name
from batchq.spool import SpoolStore, drop, inbox
from batchq.spool.inbox_format import address_of
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.redis.store import RedisStore
from tests.support.crashes import crash_at
from tests.support.outages import Q, complete_all
from tests.support.servers import Server
from tests.support.spools import a_job, fork, ingest, wait

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS

FORWARD = """
import sys
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.redis.store import RedisStore
from batchq.core.storage.store import RetentionPeriods
RedisDrain(RedisStore(sys.argv[1], prefix=sys.argv[2]), sys.argv[3], RetentionPeriods()).run()
"""


def drain(store: RedisStore, spool: Path, **options: object) -> Ingested:
    """Forward until the spool is empty, and return the totals."""
    forwarder = RedisDrain(store, spool, RetentionPeriods(), **options)  # type: ignore[arg-type]
    files = jobs = bad = 0
    while (result := forwarder.run()).files or result.bad:
        files, jobs, bad = files + result.files, jobs + result.jobs, bad + result.bad
    return Ingested(files, jobs, bad)


def spool_three_files(spool: Path, store: RedisStore) -> list[str]:
    """Spool a small file, a file that needs several calls, and a file whose outcome is unknown."""
    many = [(Q, a_job()) for _ in range(600)]
    drop(spool, [(Q, a_job("a")), ("other", a_job("b"))])
    drop(spool, many)
    drop(spool, [(Q, a_job("c"))], key=IdempotencyKey(random_name(), 4), maybe=True, to=address_of(store.destination))
    return ["a", "b", "c", *(job.id for _, job in many)]


@pytest.mark.slow_variants("pending-(I1|W[25])|completed-W[13]")
@pytest.mark.process
@pytest.mark.parametrize("point", ["I1", "W1", "W2", "W3", "W5"])
@pytest.mark.parametrize("meanwhile", ["left pending", "completed"])
def test_forwarder_killed_at_any_point_forwards_each_job_once(
    redis_server: Server, prefix: str, store: RedisStore, spool: Path, point: str, meanwhile: str
) -> None:
    ids = spool_three_files(spool, store)
    crash_at(point, FORWARD, redis_server.url, prefix, str(spool))
    done = [*complete_all(store), *complete_all(store, "other")] if meanwhile == "completed" else []
    drain(store, spool)
    assert inbox.census(spool) == inbox.Census(0, 0, 0)
    assert sorted([*done, *complete_all(store), *complete_all(store, "other")]) == sorted(ids)
    totals = [store.stats(queue).totals for queue in (Q, "other")]
    assert sum(one["forwarded"] for one in totals) == sum(one["enqueued"] for one in totals) == len(ids)


@pytest.mark.process
def test_concurrent_forwarders_forward_each_job_once(
    redis_server: Server, prefix: str, store: RedisStore, spool: Path
) -> None:
    ids = {new_id() for _ in range(100)}
    for id in ids:
        drop(spool, [(Q, a_job(id))])

    def run() -> None:
        child_store = RedisStore(redis_server.url, prefix=prefix)
        forwarder = RedisDrain(child_store, spool, RetentionPeriods())
        while inbox.census(spool).files:
            forwarder.run(20, 20)

    children = [fork(run) for _ in range(3)]
    assert [wait(pid) for pid in children] == [0, 0, 0]
    assert store.stats(Q).totals["forwarded"] == 100
    assert set(complete_all(store)) == ids


@pytest.mark.process
def test_repeatedly_killed_forwarder_loses_and_duplicates_no_job(
    redis_server: Server, prefix: str, store: RedisStore, spool: Path
) -> None:
    import random
    import signal
    import time

    ids = []
    for _ in range(200):
        job = a_job()
        drop(spool, [(Q, job)])
        ids.append(job.id)
    rng = random.Random(7)

    def run() -> None:
        child_store = RedisStore(redis_server.url, prefix=prefix)
        forwarder = RedisDrain(child_store, spool, RetentionPeriods())
        while forwarder.run(7, 7).files:
            pass

    done: list[str] = []
    for _ in range(15):
        pid = fork(run)
        time.sleep(rng.uniform(0.005, 0.05))
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        done += complete_all(store)
    drain(store, spool)
    done += complete_all(store)
    assert sorted(done) == sorted(ids)


def test_forwarding_keeps_job_options_and_skips_known_ids(store: RedisStore, spool: Path) -> None:
    row = pack_row("send", ["ä"], {"k": None}, max_attempts=9, timeout_ms=77, keep_ms=5)
    now = store.now_ms()
    store.enqueue(Q, [a_job("known", given=True)])
    drop(
        spool,
        [
            (Q, NewJob("plain", row)),
            (Q, NewJob("known", row, given=True)),
            (Q, NewJob("first", row, priority=100, given=True)),
            (Q, NewJob("late", row, delay_ms=HOUR_MS)),
            (Q, NewJob("dated", row, fire_ms=now + 2 * HOUR_MS)),
        ],
    )
    assert drain(store, spool) == Ingested(1, 5, 0)
    assert [job.id for job in store.jobs(Q, State.PENDING).jobs] == ["first", "known", "plain"]
    late, dated = store.jobs(Q, State.DELAYED).jobs
    assert (late.id, dated.id) == ("late", "dated")
    assert now + HOUR_MS - 2 <= late.since_ms <= store.now_ms() + HOUR_MS + 1
    assert dated.since_ms == now + 2 * HOUR_MS
    plain = store.get(Q, "plain")
    assert plain is not None
    assert (plain.args, plain.kwargs, plain.max_attempts) == (["ä"], {"k": None}, 9)
    assert store.stats(Q).totals["forwarded"] == 4


def test_forwarded_delay_counts_from_the_call_despite_clock_skew(store: RedisStore, spool: Path) -> None:
    host = ManualClock(store.now_ms() + 2 * HOUR_MS)
    now = store.now_ms()
    drop(spool, [(Q, a_job("in-an-hour", delay_ms=HOUR_MS)), (Q, a_job("dated", fire_ms=now + HOUR_MS))], clock=host)
    drop(spool, [(Q, a_job("in-ten", delay_ms=600_000))], clock=host)
    host.advance(1_800_000)
    drain(store, spool, clock=host)
    due_in_ms = {job.id: job.since_ms - now for job in store.jobs(Q, State.DELAYED).jobs}
    assert due_in_ms["in-an-hour"] == pytest.approx(HOUR_MS - 1_800_000, abs=store.now_ms() - now + 2)
    assert due_in_ms["dated"] == HOUR_MS
    assert [job.id for job in store.jobs(Q, State.PENDING).jobs] == ["in-ten"], "its delay ended while it was spooled"


def test_file_with_an_unknown_outcome_is_rejected_after_mark_ttl(store: RedisStore, spool: Path) -> None:
    """Redis has forgotten the idempotency key, so it could not detect a duplicate."""
    clock = ManualClock(store.now_ms() - 8 * DAY_MS)
    drop(spool, [(Q, a_job("maybe"))], key=IdempotencyKey(random_name(), 1), maybe=True, clock=clock)
    drop(spool, [(Q, a_job("plain"))], clock=clock)
    drop(spool, [(Q, a_job("young"))], key=IdempotencyKey(random_name(), 1), maybe=True)
    assert drain(store, spool) == Ingested(2, 2, 1)
    assert {job.id for job in store.jobs(Q, State.PENDING).jobs} == {"plain", "young"}
    [why] = (spool / "inbox" / "bad").glob("*.why")
    assert "older than idempotency_ttl" in why.read_text()


def test_idempotency_key_on_more_jobs_than_one_call_holds_is_rejected(store: RedisStore, spool: Path) -> None:
    """Redis would treat the second chunk as a duplicate of the first."""
    drop(spool, [(Q, a_job()) for _ in range(500)], key=IdempotencyKey("stream", 1))
    assert drain(store, spool) == Ingested(0, 0, 1)
    assert store.stats(Q).totals["enqueued"] == 0


def test_invalid_files_are_rejected_and_the_rest_is_forwarded(store: RedisStore, spool: Path) -> None:
    drop(spool, [(Q, a_job("a"))])
    for name, text in (("x.json", "{"), ("y.json", '{"args":[]}')):
        path = spool / "inbox" / "new" / name
        path.write_text(text)
    drop(spool, [(Q, a_job("b"))])
    assert drain(store, spool) == Ingested(2, 2, 2)
    assert inbox.census(spool).bad == 2


def test_file_written_by_another_program_is_forwarded(store: RedisStore, spool: Path) -> None:
    drop(spool, [(Q, a_job())])
    line = {"job": "send", "queue": Q, "args": [1], "delay_ms": HOUR_MS}
    (spool / "inbox" / "new" / "job.json").write_text(json.dumps(line))
    assert drain(store, spool) == Ingested(2, 2, 0)
    [job] = store.jobs(Q, State.DELAYED).jobs
    assert job.args == [1]


def test_files_for_another_server_or_prefix_are_forwarded_only_on_request(
    redis_server: Server, store: RedisStore, spool: Path, prefix: str
) -> None:
    other = RedisStore(redis_server.url, prefix=f"{prefix}-other")
    drop(spool, [(Q, a_job("mine"))], to=address_of(store.destination))
    drop(spool, [(Q, a_job("theirs"))], to=address_of(other.destination))
    assert drain(store, spool) == Ingested(1, 1, 0)
    assert inbox.census(spool).files == 1
    assert drain(other, spool) == Ingested(1, 1, 0)
    drop(spool, [(Q, a_job("moved"))], to=address_of("old.example:6379/0 bq"))
    assert drain(store, spool) == Ingested()
    assert drain(store, spool, everything=True) == Ingested(1, 1, 0)
    other.close()


def test_spool_can_be_a_store_and_a_fallback_at_once(store: RedisStore, spool: Path) -> None:
    spool_store = SpoolStore(spool)
    spool_store.enqueue(Q, [a_job("in-the-database")])
    drop(spool, [(Q, a_job("for-the-database"))])
    drop(spool, [(Q, a_job("for-redis"))], to=address_of(store.destination))
    assert drain(store, spool) == Ingested(1, 1, 0)
    assert ingest(spool_store) == Ingested(1, 1, 0)
    assert [job.id for job in store.jobs(Q, State.PENDING).jobs] == ["for-redis"]
    assert {job.id for job in spool_store.jobs(Q, State.PENDING).jobs} == {"in-the-database", "for-the-database"}
    spool_store.close()


def test_file_for_a_full_queue_holds_back_only_the_later_jobs_of_that_queue(store: RedisStore, spool: Path) -> None:
    store.enqueue(Q, [a_job(f"there-{n}") for n in range(3)])
    drop(spool, [("first", a_job("0"))])
    drop(spool, [(Q, a_job("1")), (Q, a_job("2")), ("other", a_job("x"))])
    drop(spool, [(Q, a_job("3"))])
    drop(spool, [("other", a_job("y"))])
    forwarder = RedisDrain(store, spool, RetentionPeriods(), max_pending=lambda queue: 4)
    assert forwarder.run() == Ingested(2, 2, 0)
    assert forwarder.run() == Ingested()
    assert complete_all(store, "other") == ["x", "y"]
    assert len(complete_all(store)) == 3
    assert forwarder.run() == Ingested(2, 4, 0)
    assert complete_all(store) == ["1", "2", "3"]
    assert complete_all(store, "other") == []
    assert inbox.census(spool) == inbox.Census(0, 0, 0)


def test_forwarding_does_not_create_a_missing_spool(store: RedisStore, spool: Path) -> None:
    assert drain(store, spool) == Ingested()
    assert not spool.exists()


def test_one_run_forwards_at_most_the_given_number_of_files(store: RedisStore, spool: Path) -> None:
    for _ in range(30):
        drop(spool, [(Q, a_job())])
    forwarder = RedisDrain(store, spool, RetentionPeriods())
    assert forwarder.run(10, 1000) == Ingested(10, 10, 0)
    assert inbox.census(spool).files == 20
    assert drain(store, spool).files == 20


def test_files_for_another_server_are_reported_once(store, spool, caplog):
    for _ in range(3):
        drop(spool, [(Q, a_job())], to=address_of("another server"))
    RedisDrain(store, spool, RetentionPeriods()).run()
    assert caplog.text.count("spooled_for_others") == 1
