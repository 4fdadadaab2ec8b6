"""The layout of queues in Redis, inspected with a plain client."""

from collections.abc import Callable
from typing import Any

import redis

from batchq.core.formats.batch import NewBatch
from batchq.core.formats.states import State
from batchq.job import Completed, NewJob, Retried, new_id, pack_error, pack_row
from batchq.stores.redis.store import RedisStore
from tests.support.rig import Rig
from tests.support.servers import Server

APP = """
@app.job(max_attempts=5, backoff=fixed(3600))
def fails():
    note("S")
    raise ValueError("no")


@app.job(max_attempts=5, backoff=fixed(0))
def fails_twice():
    note("S")
    if current_job().attempt < 3:
        raise ValueError("no")
    while not os.path.exists("proceed"):
        time.sleep(0.01)
"""


def raw_client(rig: Rig) -> Any:
    """Return a redis-py client that decodes replies."""
    return redis.Redis.from_url(rig.url, decode_responses=True)


def key(rig: Rig, name: str) -> str:
    return f"{rig.prefix}:{{default}}:{name}"


def test_attempts_hash_counts_claims_and_provides_the_fencing_token(redis_rig: Rig) -> None:
    rig = redis_rig
    rig.app(APP)
    job = rig.enqueue("fails_twice")
    client = raw_client(rig)
    assert client.hget(key(rig, "attempts"), job) is None
    pool = rig.start()
    rig.until_started(job, times=3)
    assert client.hget(key(rig, "attempts"), job) == "3"
    assert [entry.token for entry in rig.ledger.starts(job)] == [1, 2, 3]
    [worker] = [name.decode() if isinstance(name, bytes) else name for name in client.zrange(key(rig, "leases"), 0, -1)]
    assert client.smembers(key(rig, f"active:{worker}")) == {job}
    (rig.folder / "proceed").touch()
    rig.until_counts(done=1)
    assert client.hget(key(rig, "attempts"), job) is None
    assert pool.stop() == 0


def test_retries_and_delayed_jobs_share_one_sorted_set(redis_rig: Rig) -> None:
    rig = redis_rig
    rig.app(APP)
    client = raw_client(rig)
    scheduled = rig.enqueue("fails", delay_ms=3_600_000)
    job = rig.enqueue("fails")
    before_ms = rig.store.now_ms()
    pool = rig.start()
    rig.until_counts(retried=1)
    after_ms = rig.store.now_ms()
    assert client.type(key(rig, "delayed")) == "zset"
    members = client.zrange(key(rig, "delayed"), 0, -1, withscores=True)
    assert [name for name, _ in members] == [scheduled, job]
    fire_ms, seq = divmod(int(members[1][1]), 4096)
    assert before_ms + 3_600_000 <= fire_ms <= after_ms + 3_600_000 + 1
    assert seq == 0
    assert client.hkeys(key(rig, "attempts")) == [job]
    assert pool.stop() == 0
    # No other key of the queue tells the two apart.
    for name in client.scan_iter(f"{rig.prefix}:*"):
        if name not in (key(rig, "delayed"), key(rig, "attempts"), key(rig, "rows"), key(rig, "notes")):
            assert client.type(name) not in ("zset", "set", "list") or not {scheduled, job} & members_of(client, name)


def members_of(client: Any, name: str) -> set[str]:
    match client.type(name):
        case "zset":
            return set(client.zrange(name, 0, -1))
        case "set":
            return set(client.smembers(name))
        case _:
            return set(client.lrange(name, 0, -1))


def test_promote_moves_at_most_a_thousand_jobs_in_due_order(redis_rig: Rig) -> None:
    rig = redis_rig
    client = raw_client(rig)
    ids = []
    for number in range(30):
        ids += rig.enqueue_many("fails", [()] * 100, delay_ms=300 + number)
    assert client.zcard(key(rig, "delayed")) == 3000
    [(_, last)] = client.zrange(key(rig, "delayed"), -1, -1, withscores=True)
    rig.until(lambda: rig.store.now_ms() > int(last) // 4096, "all jobs are due")
    for sweep in range(3):
        assert rig.store.promote("default").moved == 1000
        assert client.llen(key(rig, "pending")) == (sweep + 1) * 1000
        assert client.zcard(key(rig, "delayed")) == 3000 - (sweep + 1) * 1000
    nothing = rig.store.promote("default")
    assert (nothing.moved, nothing.next_in_ms) == (0, None)
    assert client.lrange(key(rig, "pending"), 0, -1) == ids


def test_large_claim_switches_its_keys_to_hashtable_encoding(redis_server: Server, prefix: str) -> None:
    """Redis scans a listpack on every lookup. Forcing the encoding must leave no extra entries."""
    store, client = RedisStore(redis_server.url, prefix=prefix), redis_server.client
    attempts, active = (f"{prefix}:{{default}}:{name}" for name in ("attempts", "active:one"))
    store.register("default", "one", 3_600_000)
    ids = [new_id() for _ in range(100)]
    store.enqueue("default", [NewJob(job_id, pack_row("work")) for job_id in ids])
    claims = store.claim("default", "one", 100, 0).claims
    assert {client.object("encoding", key) for key in (attempts, active)} == {b"hashtable"}
    assert client.hgetall(attempts) == {job_id.encode(): b"1" for job_id in ids}
    assert client.smembers(active) == {job_id.encode() for job_id in ids}
    store.acknowledge("default", "one", [Completed(claim) for claim in claims])
    assert client.exists(attempts, active) == 0
    store.close()


def test_only_batched_jobs_use_the_batch_keys(redis_rig: Rig) -> None:
    store, client = redis_rig.store, raw_client(redis_rig)
    store.register("default", "w", 3_600_000)
    # The first run loads the scripts, so only the second is checked.
    assert len(script_commands(redis_rig, client, run_two_jobs, "")) > 20
    assert [command for command in script_commands(redis_rig, client, run_two_jobs, "") if _uses_batches(command)] == []
    store.begin("default", NewBatch("b"))
    batched = [command for command in script_commands(redis_rig, client, run_two_jobs, "b") if _uses_batches(command)]
    # One write each for the enqueue of both jobs, the completion and the failure.
    assert len([command for command in batched if "HSET" in command and ":batches" in command]) == 3
    # The enqueue, each acknowledgement and the purge check the types of the four batch keys before they write.
    assert len(batched) <= 15 + 4 * 4, batched


def _uses_batches(command: str) -> bool:
    return ":batch" in command and not command.startswith("EXISTS")


def run_two_jobs(rig: Rig, batch: str) -> None:
    """Enqueue two jobs, complete the first, and fail and purge the second."""
    jobs = [NewJob(new_id(), pack_row("fails"), batch=batch) for _ in range(2)]
    rig.store.enqueue("default", jobs)
    good, bad = rig.store.claim("default", "w", 2, 0).claims
    error = pack_error("ValueError", "no", attempt=1, at_ms=1)
    rig.store.acknowledge("default", "w", [Completed(good)])
    rig.store.acknowledge("default", "w", [Retried(bad, 0, 1, error)])
    rig.store.purge("default", State.DEAD, [bad.id])


def script_commands(rig: Rig, client: Any, act: Callable[[Rig, str], None], batch: str) -> list[str]:
    """Return the commands that this rig's scripts issue during `act`."""
    with client.monitor() as monitor:
        act(rig, batch)
        client.echo(f"end of {rig.prefix}")
        seen = []
        for command in monitor.listen():
            if command["command"] == f"ECHO end of {rig.prefix}":
                return seen
            if command["client_type"] == "lua" and rig.prefix in command["command"]:
                seen.append(command["command"])
    raise AssertionError("the monitor ended")
