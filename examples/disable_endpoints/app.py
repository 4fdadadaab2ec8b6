"""Disables a webhook endpoint that is gone, or that has accepted nothing for a long time. Copy it into your own app.

An endpoint is disabled if it answers 410 Gone, or if two deliveries run out of retries with no success since the first
was enqueued. One bad event does not disable it, and neither does an outage of your database or proxy.
"""

import asyncio
from contextlib import suppress

from batchq import App, Dead, Job, Middleware, webhooks

app = App()
# Keep these in your database, because workers share no memory.
endpoints = {"https://example.org/hook": ["whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"]}
last_success_ms: dict[str, int] = {}
first_failure: dict[str, str] = {}  # The id of the first delivery that ran out of retries since the last success.


def secrets_of(url: str) -> list[str]:
    if url not in endpoints:
        raise Dead("The endpoint is disabled.")
    return endpoints[url]


deliver = webhooks.register(app, secrets=secrets_of)


def record_success(url: str) -> None:
    with suppress(Exception):  # An error here would send the delivery again.
        last_success_ms[url] = app.store.now_ms()
        first_failure.pop(url, None)


class RecordSuccess(Middleware):
    async def acall(self, call_next, invocation):
        result = await call_next(invocation)
        if invocation.name == "deliver":
            await asyncio.to_thread(record_success, invocation.args[0])
        return result


app.add_middleware(RecordSuccess())


@app.on_dead
def disable(job: Job) -> None:
    if job.job != "deliver":
        return
    url = job.args[0]
    is_gone = job.reason == "buried" and job.errors[0]["error"].startswith("410 ")
    is_receivers_fault = all(error["kind"] in ("DeliveryFailed", "Retry") for error in job.errors)
    is_exhausted = job.reason == "circuit_open" or (job.reason == "max_attempts" and is_receivers_fault)
    # An ordered endpoint is sent nothing else while a delivery is retried.
    accepted_nothing = job.sequence or last_success_ms.get(url, 0) < job.enqueued_ms
    if is_gone or (is_exhausted and accepted_nothing and first_failure.setdefault(url, job.id) != job.id):
        endpoints.pop(url, None)
        first_failure.pop(url, None)
