"""Runs one cell on the clock of `app.testing()`.

The spool's engine, the worker's session and the webhook handler are real. `Client.post` is replaced, so nothing is
sent. An outcome is stored only after the receiver's latency, so requests overlap as in a concurrent worker.
"""

import heapq
import itertools
import math
import random
import socket
from collections import deque
from collections.abc import Coroutine
from enum import Enum, auto
from typing import Any, NamedTuple
from unittest import mock

from batchq import App, Breaker, backoff, webhooks
from batchq.job import Buried, Outcome
from batchq.webhooks.client import Client, Response
from webhooks.circuits.cells import Scenario
from webhooks.circuits.events import Events, Result
from webhooks.circuits.receivers import OK, Answer

QUEUE = "webhooks"
URL = "http://127.0.0.1/hook"
SWEEP_MS = 60_000


class Options(Enum):
    DEFAULT = auto()
    NO_BREAKER = auto()
    #: The breaker that webhooks have unless they are given another.
    WEBHOOK_DEFAULTS = auto()


class _Request(NamedTuple):
    ends_ms: int
    number: int
    event: int
    outcome: Outcome


def simulate(cell: str, options: Options, *, seed: int = 1) -> Result:
    name, traffic, *plain = cell.split("/")
    events = Events(name, traffic, seed)
    simulation = _Simulation(events)
    arguments = _arguments_of(options, events.scenario)
    with App("memory:") as app:
        if plain:
            attempts = int(plain[0].removeprefix("plain-"))
            register = app.job(name="plain", queue=QUEUE, limit=10, max_attempts=attempts, **arguments)
            handler = register(simulation.call_service)
        else:
            handler = webhooks.register(app, allow="127.0.0.1/32", **arguments)
        with (
            mock.patch.object(Client, "post", simulation.post),
            mock.patch.object(backoff, "_shared", random.Random(seed)),
            app.testing() as harness,
            harness._worker() as session,
        ):
            harness._threads.wait_for = _run_without_loop
            session.queues = [QUEUE]
            session.register()
            simulation.run(handler, harness, session)
    return events.result()


def _arguments_of(options: Options, scenario: Scenario) -> dict[str, Any]:
    if options is Options.NO_BREAKER:
        return {"breaker": None}
    if options is Options.WEBHOOK_DEFAULTS:
        return {}
    return {"breaker": Breaker(**scenario.breaker)}


def _run_without_loop(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """No simulated request waits, and an event loop would slow the run down."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    # The worker would take any other exception for a failed delivery.
    raise KeyboardInterrupt("A delivery has waited, so the simulation needs an event loop.")


class _Simulation:
    def __init__(self, events: Events) -> None:
        self._events = events
        self._now_ms = 0
        self._arrivals = deque((round(at_s * 1000), event) for event, at_s in enumerate(events.times_s))
        self._in_flight: list[_Request] = []
        self._numbers = itertools.count()
        self._sent: list[tuple[int, Answer]] = []

    async def post(self, url: object, content: bytes, headers: object, method: str) -> Response:
        answer = self._send(int(content))
        if answer.status is None:
            raise socket.gaierror
        retry_after = {"retry-after": str(answer.retry_after_s)} if answer.retry_after_s else {}
        return Response(answer.status, "", retry_after, "")

    def call_service(self, url: str, event: int) -> None:
        if self._send(event) is not OK:
            raise ConnectionError

    def _send(self, event: int) -> Answer:
        answer = self._events.send(event, self._now_ms / 1000)
        self._sent.append((event, answer))
        return answer

    def run(self, handler: Any, harness: Any, session: Any) -> None:
        due_ms = 0.0
        sweep_ms = SWEEP_MS
        while not self._events.are_over(self._now_ms / 1000):
            self._enqueue_arrivals(handler)
            self._end_requests(session)
            if self._now_ms >= sweep_ms:
                harness._expire()
                sweep_ms = self._now_ms + SWEEP_MS
            elif self._now_ms >= due_ms:
                harness.store.promote(QUEUE)
            self._start_requests(session)
            wait_ms = harness.store.promote(QUEUE).next_in_ms
            due_ms = math.inf if wait_ms is None else self._now_ms + math.ceil(wait_ms)
            self._advance(harness, int(min(due_ms, sweep_ms)))

    def _enqueue_arrivals(self, handler: Any) -> None:
        calls = []
        while self._arrivals and self._arrivals[0][0] <= self._now_ms:
            calls.append((URL, self._arrivals.popleft()[1]))
        if calls:
            handler.enqueue_many(calls)

    def _end_requests(self, session: Any) -> None:
        ended = []
        while self._in_flight and self._in_flight[0].ends_ms <= self._now_ms:
            ended.append(heapq.heappop(self._in_flight))
        if not ended:
            return
        codes = session.acknowledge(QUEUE, [request.outcome for request in ended])
        for request, code in zip(ended, codes, strict=True):
            if isinstance(request.outcome, Buried) or code.value.startswith("dead"):
                self._events.count_death(request.event)

    def _start_requests(self, session: Any) -> None:
        while claims := session.claim(QUEUE, 50):
            for job in session.admit(QUEUE, session.runner.prepare_all(claims)[0]):
                outcome = session.runner.call(job)
                event, answer = self._sent.pop()
                ends_ms = self._now_ms + round(answer.latency_s * 1000)
                heapq.heappush(self._in_flight, _Request(ends_ms, next(self._numbers), event, outcome))

    def _advance(self, harness: Any, until_ms: int) -> None:
        if self._arrivals:
            until_ms = min(until_ms, self._arrivals[0][0])
        if self._in_flight:
            until_ms = min(until_ms, self._in_flight[0].ends_ms)
        step_ms = max(1, until_ms - self._now_ms)
        harness.clock.advance(step_ms)
        self._now_ms += step_ms
