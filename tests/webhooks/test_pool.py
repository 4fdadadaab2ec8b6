"""Real pools deliver webhooks to ten hosts, of which one is down and one is slow."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.core.formats.states import State
from tests.support.pools import url_of
from tests.support.receiver import Receiver
from tests.support.rig import Rig, opened
from tests.support.servers import Servers, flavours, free_port

APP = """
from batchq import webhooks

deliver = webhooks.register(
    app, private=True, timeout=600, limit=4, breaker=Breaker(failures=3, reset=600), backoff=fixed(0.1), max_attempts=5
)
"""


@pytest.fixture
def receivers() -> Iterator[list[Receiver]]:
    started = [Receiver() for _ in range(9)]
    yield started
    for receiver in started:
        with contextlib.suppress(OSError):
            receiver.close()


on_redis_and_spool = pytest.mark.parametrize("kind", [flavours()[0], pytest.param("spool", marks=pytest.mark.slow)])


@pytest.mark.process
@on_redis_and_spool
def test_down_and_slow_hosts_do_not_delay_the_others(
    tmp_path: Path, prefix: str, servers: Servers, receivers: list[Receiver], kind: str
) -> None:
    with opened(tmp_path, kind, url_of(kind, tmp_path, servers), prefix) as rig:
        check_host_isolation(rig, receivers)


def check_host_isolation(rig: Rig, receivers: list[Receiver]) -> None:
    rig.app(APP)
    *good, slow = receivers
    dead_url = f"http://127.0.0.1:{free_port()}/hook"
    jobs = []
    for _ in range(10):
        # In each round, the deliveries to the down host and the slow host come first.
        dead = rig.enqueue("deliver", dead_url, {}, queue="webhooks")
        jobs.append(dead)
        rig.enqueue("deliver", f"{slow.url}/slow/600", {}, queue="webhooks")
        rig.enqueue("deliver", f"{slow.url}/healthy", {}, queue="webhooks")
        for receiver in good:
            rig.enqueue("deliver", f"{receiver.url}/hook", {}, queue="webhooks")
    pools = [rig.start("-c", "10", queue="webhooks") for _ in range(2)]
    rig.until(lambda: all(len(receiver.got) == 10 for receiver in good), "the healthy hosts have all their deliveries")
    rig.until(lambda: any(limiter.phase == "open" for limiter in rig.store.gates("webhooks")), "the circuit opens")
    rig.until(lambda: sum(got.path == "/healthy" for got in slow.got) == 10, "the slow host's other endpoint is served")
    rig.until(lambda: any(got.path != "/healthy" for got in slow.got), "the slow endpoint has a request")
    assert max(got.at_once for got in slow.got) <= 2
    assert rig.store.get("webhooks", jobs[0]) is not None
    states = [rig.job(job, "webhooks") for job in jobs]
    assert {job.state for job in states} <= {State.DELAYED, State.PENDING, State.ACTIVE}
    [circuit] = [limiter for limiter in rig.store.gates("webhooks") if limiter.phase != "closed"]
    # Three failures open the circuit, and three more attempts may have been admitted by then. No probe is due yet.
    assert 3 <= sum(len(job.errors) for job in states) <= 6
    assert circuit.name.endswith(dead_url.split("/")[2])
    assert all(got.headers["webhook-id"] for receiver in good for got in receiver.got)
    for pool in pools:
        pool.send(3)
    for pool in pools:
        pool.wait()
