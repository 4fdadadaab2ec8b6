"""Deliveries to ten hosts of which one is dead and one is slow: the other eight take no notice."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.core.states import State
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
    made = [Receiver() for _ in range(9)]
    yield made
    for one in made:
        with contextlib.suppress(OSError):
            one.close()


KINDS = pytest.mark.parametrize("kind", [flavours()[0], "spool"])


@pytest.mark.process
@KINDS
def test_dead_and_slow_host_delay_nobody(
    tmp_path: Path, prefix: str, servers: Servers, receivers: list[Receiver], kind: str
) -> None:
    """All eight are served while the slow one has hardly begun; the dead one's jobs have used few attempts."""
    with opened(tmp_path, kind, url_of(kind, tmp_path, servers), prefix) as rig:
        _deliver(rig, receivers)


def _deliver(rig: Rig, receivers: list[Receiver]) -> None:
    rig.app(APP)
    *good, slow = receivers
    dead_url = f"http://127.0.0.1:{free_port()}/hook"
    jobs = []
    for _ in range(10):
        # The dead and the slow one in front, each time.
        dead = rig.enqueue("deliver", dead_url, {}, queue="webhooks")
        jobs.append(dead)
        rig.enqueue("deliver", f"{slow.url}/slow/600", {}, queue="webhooks")
        rig.enqueue("deliver", f"{slow.url}/healthy", {}, queue="webhooks")
        for one in good:
            rig.enqueue("deliver", f"{one.url}/hook", {}, queue="webhooks")
    pools = [rig.start("-c", "10", queue="webhooks") for _ in range(2)]
    rig.until(lambda: all(len(one.got) == 10 for one in good), "the eight are served", 60)
    rig.until(lambda: any(gate.phase == "open" for gate in rig.store.gates("webhooks")), "the circuit opens")
    rig.until(lambda: sum(got.path == "/healthy" for got in slow.got) == 10, "the slow one's neighbour is served")
    rig.until(lambda: any(got.path != "/healthy" for got in slow.got), "the slow one has a request")
    assert max(got.at_once for got in slow.got) <= 2
    assert rig.store.get("webhooks", jobs[0]) is not None
    states = [rig.job(job, "webhooks") for job in jobs]
    assert {job.state for job in states} <= {State.DELAYED, State.PENDING, State.ACTIVE}
    # Three failures open the circuit, and three more attempts may have been admitted by then.
    assert sum(len(job.errors) for job in states) <= 6
    [circuit] = [gate for gate in rig.store.gates("webhooks") if gate.phase != "closed"]
    assert circuit.name.endswith(dead_url.split("/")[2])
    assert all(got.headers["webhook-id"] for one in good for got in one.got)
    for pool in pools:
        pool.send(3)
    for pool in pools:
        pool.wait()
