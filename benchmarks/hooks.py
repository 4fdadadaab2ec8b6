"""The app of `webhooks.py`, and the receiver of its deliveries."""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections.abc import Sequence
from functools import partial
from typing import Any

from batchq import App, Breaker, fixed, webhooks

#: Seconds until a failed delivery is retried, and the duration of `waits`.
RETRY_S, CALL_S = 0.2, 0.1

app = App()
deliver = webhooks.register(
    app,
    queue="default",
    secrets=["whsec_YmVuY2htYXJrLXNlY3JldC1vZi0zMi1ieXRlcy4uLi4="],
    allow=["127.0.0.1/32"],
    limit=int(os.environ.get("BATCHQ__PER_HOST", "20")),
    breaker=Breaker(failures=10, reset=1.0),
    backoff=fixed(RETRY_S),
    max_attempts=50,
)


@app.job
async def waits() -> None:
    await asyncio.sleep(CALL_S)


RESPONSES = {status: f"HTTP/1.1 {status} X\r\ncontent-length: 2\r\n\r\nok".encode() for status in (200, 503)}


def receive(sockets: list[socket.socket], latencies_s: Sequence[float], errors: float, delivered: Any) -> None:
    """Answer every POST after its host's latency, some with 503, and count the others by host. Never returns."""
    rng = random.Random(1)

    class Connection(asyncio.Protocol):
        """A protocol needs less CPU than streams, and the receiver shares the cores with what is measured."""

        def __init__(self, host: int) -> None:
            self.host, self.request = host, b""

        def connection_made(self, transport: Any) -> None:
            self.transport = transport

        def data_received(self, data: bytes) -> None:
            self.request += data
            head, blank, body = self.request.partition(b"\r\n\r\n")
            if blank and len(body) >= int(head.lower().partition(b"content-length: ")[2].partition(b"\r")[0]):
                self.request = b""
                loop.call_later(latencies_s[self.host], self.respond)

        def respond(self) -> None:
            failed = rng.random() < errors
            delivered[self.host] += not failed
            self.transport.write(RESPONSES[503 if failed else 200])

    loop = asyncio.new_event_loop()
    for host, one in enumerate(sockets):
        loop.run_until_complete(loop.create_server(partial(Connection, host), sock=one, backlog=512))
    loop.run_forever()
