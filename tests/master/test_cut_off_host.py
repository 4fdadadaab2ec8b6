"""Tests for a host that loses its connection to Redis for longer than its lease."""

from collections.abc import Callable

import pytest

from tests.support.proxy import Proxy
from tests.support.rig import Pool, Rig
from tests.support.servers import Server

Serve = Callable[..., Server]
RigOn = Callable[[Server], Rig]

LEASE = ("--lease", "1.5s", "--socket-timeout", "300ms")


def cut_off(proxy: Proxy, how: str) -> None:
    """Make the proxy drop all packets or refuse all connections."""
    if how == "dropped":
        proxy.silent = True
    else:
        proxy.refusing = True
        proxy.cut_all()


def heal(proxy: Proxy) -> None:
    proxy.silent = proxy.refusing = False


def claims_of(rig: Rig, pool: Pool) -> int:
    """Return the number of jobs that the pool's workers have started."""
    pids = set(pool.workers())
    return sum(entry.pid in pids for entry in rig.ledger.starts())


@pytest.mark.slow_variants("refused")
@pytest.mark.parametrize("how", ["dropped", "refused"])
def test_disconnected_host_loses_its_jobs_to_another_and_resumes_after_reconnecting(
    serve: Serve, rig_on: RigOn, how: str
) -> None:
    server = serve()
    rig = rig_on(server)
    with Proxy(server.port) as proxy:
        far = rig.start(*LEASE, n=2, BATCHQ_URL=proxy.url)
        held = [rig.enqueue("held") for _ in range(2)]
        for job in held:
            rig.until_started(job)
        cut_off(proxy, how)
        near = rig.start("--lease", "1.5s", n=2)
        for job in held:
            rig.until_started(job, times=2)
        second = [rig.ledger.starts(job)[1].pid for job in held]
        assert set(second) <= set(near.workers()), "the other host must have taken the jobs"
        totals = rig.stats().totals
        assert (totals["lost"], totals["fenced"], totals["crashed"]) == (2, 0, 0)
        rig.release()
        rig.until(lambda: len(rig.ledger.ends()) == 4, "both runs of both jobs have ended")
        rig.until_counts(done=2, active=0, pending=0, delayed=0)
        rig.until(lambda: far.lines("store_unavailable"), "the outage is logged")
        assert near.stop() == 0
        heal(proxy)
        rig.until(lambda: far.lines("store_back"), "the outage is over")
        rig.until(lambda: len(far.lines("sealed")) == 2, "the workers have noticed that they were reaped")
        # A late outcome is fenced, or is a duplicate if the first reply was lost. Neither changes anything.
        assert len(far.lines("fenced")) == rig.stats().totals["fenced"] <= 2
        assert rig.stats().totals["completed"] == 2
        assert [len(rig.ledger.starts(job)) for job in held] == [2, 2]
        # The first host continues under new ids.
        before = claims_of(rig, far)
        rig.until(lambda: len(far.registered("default")) == 2, "its workers are registered again")
        more = rig.enqueue_many("work", [()] * 20)
        rig.until_counts(done=22, active=0)
        assert {entry.job for entry in rig.ledger.ends()} >= set(more)
        assert claims_of(rig, far) == before + 20
        assert not far.lines("worker_died")
        far.stop()
