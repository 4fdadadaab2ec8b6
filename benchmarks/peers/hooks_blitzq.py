"""A webhook sender of BlitzQ, aiohttp and uvloop. As a program, it enqueues N events and prints their CPU time."""

import asyncio
import os
import sys
import time
from datetime import UTC, datetime
from typing import Any

import orjson
import uvloop
from blitzq import Queue
from standardwebhooks import Webhook

from peers import hook_events
from peers.delivery import session

uvloop.install()
app = Queue(redis_url=os.environ["BATCHQ_URL"], mode="reliable", store_results=False)


@app.task(name="post", retries=17)
async def post(target: Any, event_id: str, body: Any) -> None:
    # The look-up blocks the event loop, which takes the least CPU time.
    url, secret = hook_events.endpoint_of(target) if hook_events.HAS_LOOK_UP else (target, hook_events.SECRET)
    content, now = orjson.dumps(body), datetime.now(UTC)
    headers = {
        "content-type": "application/json",
        "webhook-id": event_id,
        "webhook-timestamp": str(int(now.timestamp())),
        "webhook-signature": Webhook(secret).sign(event_id, now, content.decode()),
    }
    async with session().post(url, data=content, headers=headers, allow_redirects=False) as response:
        await response.read()
        response.raise_for_status()


async def enqueue(count: int) -> None:
    began = 0.0
    for number, (customer, url, event_id, body) in enumerate(hook_events.events(count)):
        await post.enqueue(customer if hook_events.HAS_LOOK_UP else url, event_id, body)
        if number == 0:
            began = time.process_time()
    print(time.process_time() - began)
    await app.close()


if __name__ == "__main__":
    asyncio.run(enqueue(int(sys.argv[1])))
