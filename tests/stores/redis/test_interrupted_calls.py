"""An exception from a signal handler during a Redis call leaves no unread reply for the next call."""

import gc
import os
import queue
import random
import signal
import threading
import time
from collections.abc import Iterator
from itertools import count
from types import FrameType

import pytest

from batchq.core.formats.states import State, unaccounted
from batchq.job import NewJob, pack_row
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport.connect import Links, connector_for
from tests.support.interrupts import Interrupted, call_interrupted
from tests.support.servers import Server
from tests.support.startup.sitecustomize import PATIENT_S
from tests.support.waiting import DEADLINE_S

Q = "mail"


class Interrupter:
    """Sends SIGUSR2 to this process after a delay, unless it was disarmed in the meantime."""

    def __init__(self) -> None:
        self.armed = False
        self._delays: queue.SimpleQueue[float | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, daemon=True)
        self._thread.start()

    def _work(self) -> None:
        while (delay_s := self._delays.get()) is not None:
            time.sleep(delay_s)
            if self.armed:
                os.kill(os.getpid(), signal.SIGUSR2)

    def arm(self, delay_s: float) -> None:
        self.armed = True
        self._delays.put(delay_s)

    def handle(self, signum: int, frame: FrameType | None) -> None:
        if self.armed:
            self.armed = False
            raise Interrupted

    def close(self) -> None:
        self._delays.put(None)
        self._thread.join(DEADLINE_S)


@pytest.fixture
def interrupter() -> Iterator[Interrupter]:
    instance = Interrupter()
    before = signal.signal(signal.SIGUSR2, instance.handle)
    yield instance
    instance.armed = False
    instance.close()
    signal.signal(signal.SIGUSR2, before)


def test_calls_interrupted_at_random_never_get_the_reply_of_another_call(
    redis_server: Server, prefix: str, interrupter: Interrupter
) -> None:
    store = RedisStore(redis_server.url, prefix=prefix)
    rng = random.Random(20260101)
    enqueued, interrupts = [], 0
    store.enqueue(Q, [NewJob("first", pack_row("send"))])
    for n in count():
        if interrupts > 50 and len(enqueued) > 50:
            break
        job = f"job-{n}"
        try:
            interrupter.arm(rng.uniform(0.0, 0.0008) * rng.choice([0.1, 1, 10]))
            store.enqueue(Q, [NewJob(job, pack_row("send", [n]))])
            enqueued.append(job)
            found = store.get(Q, job)
            interrupter.armed = False
        except Interrupted:
            interrupts += 1
        else:
            assert found is not None
            assert (found.id, found.args) == (job, [n])
        # This call is not interrupted, and must not see a reply to the previous one.
        first = store.get(Q, "first")
        assert first is not None
        assert first.id == "first"
    stats = store.stats(Q)
    assert unaccounted(stats.counts, stats.totals) == 0
    ids: list[str] = []
    cursor = ""
    while True:
        page = store.jobs(Q, State.PENDING, cursor=cursor, limit=200)
        ids += [one.id for one in page.jobs]
        cursor = page.cursor
        if not cursor:
            break
    assert len(ids) == len(set(ids)) == stats.totals["enqueued"]
    assert set(enqueued) <= set(ids)
    store.close()


@pytest.fixture
def gc_disabled() -> Iterator[None]:
    """Disable garbage collection, because Python ignores exceptions in its callbacks."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.gate
@pytest.mark.usefixtures("gc_disabled")
@pytest.mark.parametrize("opened", [True, False], ids=["open", "opened by the call"])
def test_exception_at_any_line_of_a_call_leaves_no_unread_reply(redis_server: Server, opened: bool) -> None:
    links = Links(connector_for(redis_server.url, socket_timeout_s=PATIENT_S), patience_s=PATIENT_S)

    def ask(*texts: str) -> list[bytes]:
        return links.run(lambda link, again: link.ask([("ECHO", text) for text in texts]))

    ask("warm")
    interrupts = 0
    for line in range(1, 2000):
        if not opened:
            links.forget()
        try:
            replies = call_interrupted(line, ask, f"a{line}", f"b{line}", f"c{line}")
        except Interrupted:
            interrupts += 1
        else:
            assert replies == [f"{x}{line}".encode() for x in "abc"]
            break
        assert ask(f"d{line}") == [f"d{line}".encode()], line
    assert interrupts > (20 if opened else 80), interrupts
    links.forget()
