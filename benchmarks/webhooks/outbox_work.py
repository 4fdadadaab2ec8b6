"""The app of `outbox.py`: its tables, its producers and the receivers of its webhooks."""

import asyncio
import json
import os
import random
import socket
import time
import uuid
from collections.abc import Sequence
from functools import partial
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Session

from batchq import App, Breaker, fixed, webhooks
from batchq.sqlalchemy import enqueue_on_commit, use_outbox

#: The share of transactions that roll back.
ROLLBACKS = 0.1

app = App(lease="2s", max_lost=1000, max_crashes=1000, fallback=False)
deliver = webhooks.register(
    app,
    queue="default",
    allow=["127.0.0.1/32"],
    ordered=True,
    breaker=Breaker(failures=5, reset=0.5),
    backoff=fixed(0.2),
    max_attempts="unlimited",
)

engine, metadata = sa.create_engine(os.environ["BATCHQ__DATABASE"], poolclass=sa.StaticPool), sa.MetaData()
endpoints = sa.Table("endpoints", metadata, sa.Column("id", sa.Integer), sa.Column("last", sa.Integer))
events = sa.Table(
    "events", metadata, sa.Column("endpoint", sa.Integer), sa.Column("number", sa.Integer), sa.Column("id", sa.Text)
)
#: Counts the transactions, including those that do not commit.
begun = sa.Sequence("begun", metadata=metadata)
table = use_outbox(app, engine, metadata)


def produce(urls: Sequence[str], transactions: int, progress: Any) -> None:
    """Run in a forked process until that many transactions have begun. Each gives one endpoint its next event."""
    engine.dispose(close=False)
    rng = random.Random()
    with Session(engine) as session:
        while (count := session.scalar(begun.next_value())) <= transactions:
            progress.value = count
            endpoint, event = rng.randrange(len(urls)), uuid.uuid4().hex
            update = endpoints.update().where(endpoints.c.id == endpoint).values(last=endpoints.c.last + 1)
            number = session.scalar(update.returning(endpoints.c.last))
            session.execute(events.insert().values(endpoint=endpoint, number=number, id=event))
            enqueue_on_commit(session, deliver, urls[endpoint], {"id": event})
            if rng.random() < ROLLBACKS:
                session.rollback()
            else:
                session.commit()


def receive(sockets: Sequence[socket.socket], latencies_s: Any, path: str) -> None:
    """Write a line to `path` for each request, and answer it after its endpoint's latency. Never returns.

    An endpoint refuses connections for as long as its latency is negative.
    """
    from aiohttp import web

    async def handle(endpoint: int, request: web.BaseRequest) -> web.Response:
        event = json.loads(await request.read())["id"]
        os.write(log, f"{endpoint} {event} {time.monotonic()}\n".encode())
        await asyncio.sleep(latencies_s[endpoint])
        return web.Response()

    async def serve(endpoint: int) -> None:
        while latencies_s[endpoint] < 0:
            await asyncio.sleep(0.05)
        server = await asyncio.get_running_loop().create_server(
            web.Server(partial(handle, endpoint)), sock=sockets[endpoint]
        )
        await server.serve_forever()

    async def main() -> None:
        await asyncio.gather(*map(serve, range(len(sockets))))

    log = os.open(path, os.O_WRONLY | os.O_APPEND)
    asyncio.run(main())
