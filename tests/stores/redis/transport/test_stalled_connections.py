"""Pools with half-open connections, an unresponsive server, or claims that reach Redis late."""

import signal
from collections.abc import Callable

import pytest

from batchq.job import NewJob, new_id, pack_row
from batchq.stores.redis.scripts import load
from tests.support.outages import APP
from tests.support.proxy import Proxy
from tests.support.rig import Rig
from tests.support.servers import Server
from tests.support.snippets import FAST_STATUS, override

Serve = Callable[..., Server]
RigOn = Callable[[Server], Rig]


def enqueue_without_wakeup(server: Server, prefix: str, queue: str = "default") -> str:
    """Add a pending job atomically, without notifying any worker."""
    job = new_id()
    with server.client.pipeline() as pipe:
        pipe.hset(f"{prefix}:{{{queue}}}:rows", job, b'{"t":1,' + pack_row("work")[1:])
        pipe.rpush(f"{prefix}:{{{queue}}}:pending", job)
        pipe.hincrby(f"{prefix}:{{{queue}}}:meta", "enqueued", 1)
        pipe.execute()
    return job


def test_job_taken_by_a_late_claim_runs_before_the_lease_ends(serve: Serve, rig_on: RigOn) -> None:
    """The claim arrives after the worker has retried and gone idle, so no worker knows about the job."""
    server = serve()
    rig = rig_on(server)
    rig.app(APP + FAST_STATUS)
    claim = load("claim").sha.encode()
    with Proxy(server.port) as proxy:
        pool = rig.start("--socket-timeout", "300ms", "--lease", "1h", n=1, BATCHQ_URL=proxy.url)
        held = proxy.hold(lambda frame, number: claim in frame)
        rig.enqueue("work")
        rig.until_counts(done=1)
        rig.until(held.caught.is_set, "the proxy holds the claim")
        # The worker must not take the job with a claim of its own first.
        pool.send(signal.SIGTSTP)
        rig.until(
            lambda: [one["state"] for one in rig.store.masters()[0]["workers"]] == ["quiet"], "the worker is quiet"
        )
        rig.until(lambda: server.client.info("clients")["blocked_clients"] <= 1, "only the master waits")
        frozen = pool.freeze()
        job = enqueue_without_wakeup(server, rig.prefix)
        held.release()
        rig.until_counts(active=1)
        pool.thaw(frozen)
        rig.until_counts(done=2, active=0)
        assert [entry.job for entry in rig.ledger.ends(job)] == [job]
        assert pool.lines("unknown_claims")
        assert rig.stats().totals["fenced"] == 0
        pool.stop()


CHAIN = """
@app.job(queue="busy")
def chain():
    note("S")
    time.sleep(0.02)
    if not os.path.exists("release"):
        chain.enqueue()
"""


@pytest.mark.slow_variants("many|every")
@pytest.mark.parametrize(
    ("busy", "flags"),
    [("one long job", ()), ("many short ones", ()), ("two long jobs", ("--concurrency", "2", "--threads"))],
    ids=["one long job", "many short ones", "every slot busy"],
)
def test_job_taken_by_a_late_claim_is_released_by_a_busy_worker(
    serve: Serve, rig_on: RigOn, busy: str, flags: tuple[str, ...]
) -> None:
    """The worker is busy with another queue, so it sends no new claim to the affected one."""
    server = serve()
    rig = rig_on(server)
    rig.app(APP + CHAIN)
    claim = load("claim").sha.encode()
    first = f"{rig.prefix}:{{default}}:pending".encode()
    with Proxy(server.port) as proxy:
        args = ("-q", "busy", "-q", "default", "--strict-order", "--lease", "1h")
        pool = rig.start(*args, *flags, n=1, BATCHQ_URL=proxy.url)
        held = proxy.hold(lambda frame, number: claim in frame and first in frame, hang_up=True)
        # After this job the worker claims from both queues again, then waits.
        rig.enqueue("work", queue="busy")
        rig.until_counts("busy", done=1)
        rig.until(held.caught.is_set, "the proxy holds the claim")
        handler, count = {"one long job": ("held", 1), "two long jobs": ("held", 2), "many short ones": ("chain", 1)}[
            busy
        ]
        for job in rig.enqueue_many(handler, [()] * count, queue="busy"):
            rig.until_started(job)
        job = enqueue_without_wakeup(server, rig.prefix)
        held.release()
        rig.until(lambda: pool.lines("unknown_claims"), "the late claim is found")
        rig.until_counts(pending=1, active=0)
        rig.release()
        rig.until(lambda: rig.ledger.ends(job), "the released job runs")
        assert rig.stats().totals["fenced"] == rig.stats("busy").totals["fenced"] == 0
        pool.stop()


def test_blocking_waits_on_half_open_connections_are_replaced(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    rig.app(APP + override("batchq.stores.redis.waiting", WAIT_S=1))
    with Proxy(server.port) as proxy:
        pool = rig.start("--socket-timeout", "500ms", n=1, BATCHQ_URL=proxy.url)
        rig.enqueue("work")
        rig.until_counts(done=1)

        def blocked_clients() -> set[str]:
            """Return the ids of the clients that are blocked waiting for a notification."""
            return {one["id"] for one in server.client.client_list() if "b" in one["flags"]}

        # One wait belongs to the worker, the other to the master's timer.
        before = rig.until(
            lambda: len(found := blocked_clients()) == 2 and found, "the worker and the master are blocked"
        )
        proxy.forget_all()
        rig.enqueue("work")
        rig.until_counts(done=2)
        rig.until(lambda: not before & blocked_clients(), "the old waits have timed out on the server")
        rig.until(lambda: len(blocked_clients() - before) == 2, "both wait on new connections")
        rig.enqueue("work", delay_ms=50)
        rig.until_counts(done=3)
        pool.stop()


def test_idle_pool_logs_the_outage_of_an_unresponsive_server(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    with Proxy(server.port) as proxy:
        pool = rig.start("--socket-timeout", "2s", n=2, BATCHQ_URL=proxy.url)
        proxy.silent = True
        rig.until(lambda: pool.lines("store_unavailable"), "the outage is logged")
        proxy.silent = False
        rig.until(lambda: pool.lines("store_back"), "the recovery is logged")
        rig.store.enqueue("default", [NewJob(new_id(), pack_row("work"))])
        rig.until_counts(done=1)
        assert len(pool.lines("store_unavailable")) == 1
        pool.stop()
