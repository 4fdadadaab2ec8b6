"""The app of `webhooks.py`, and the receiver of its deliveries."""

import asyncio
import os
import random
import socket
from collections.abc import Sequence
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
    endpoint_limit=int(os.environ.get("BATCHQ__PER_ENDPOINT", "10")),
    breaker=Breaker(failures=10, reset=1.0),
    backoff=fixed(RETRY_S),
    max_attempts=50,
)


@app.job
async def waits() -> None:
    await asyncio.sleep(CALL_S)


@app.job
async def event(body: str, headers: dict[str, str]) -> None:
    """The handler for which the ingress stores events."""


RESPONSES = {status: f"HTTP/1.1 {status} X\r\ncontent-length: 2\r\n\r\nok".encode() for status in (200, 503)}


def receive(
    sockets: list[socket.socket], latencies_s: Sequence[float | None], errors: float, delivered: Any, spread: float
) -> None:
    """Answer POST /N after the Nth latency, some with 503, and count the others. None means always 503, at once.

    Each answer takes up to the share `spread` more or less time.
    """
    rng = random.Random(1)

    class Connection(asyncio.Protocol):
        """A protocol needs less CPU than streams, and the receiver shares the cores with what is measured."""

        request = b""

        def connection_made(self, transport: Any) -> None:
            self.transport = transport

        def data_received(self, data: bytes) -> None:
            self.request += data
            head, blank, body = self.request.partition(b"\r\n\r\n")
            if blank and len(body) >= int(head.lower().partition(b"content-length: ")[2].partition(b"\r")[0]):
                self.request = b""
                endpoint = int(head.split(b" ", 2)[1][1:])
                latency_s = (latencies_s[endpoint] or 0) * random.uniform(1 - spread, 1 + spread)
                loop.call_later(latency_s, self.respond, endpoint)

        def respond(self, endpoint: int) -> None:
            failed = latencies_s[endpoint] is None or rng.random() < errors
            delivered[endpoint] += not failed
            self.transport.write(RESPONSES[503 if failed else 200])

    loop = asyncio.new_event_loop()
    for one in sockets:
        loop.run_until_complete(loop.create_server(Connection, sock=one, backlog=512))
    loop.run_forever()
