"""The app of `webhook_cost.py`. As a program, it enqueues N events and prints their CPU time."""

import sys
import time

from batchq import App, webhooks
from peers import hook_events


def look_up(customer: int, endpoint_id: int) -> webhooks.Endpoint:
    url, secret = hook_events.endpoint_of(customer)
    return webhooks.Endpoint(url, [secret])


app = App()
if hook_events.HAS_LOOK_UP:
    deliver = webhooks.register(app, endpoints=look_up, on_down=lambda *_: None, allow=["127.0.0.1/32"])
else:
    deliver = webhooks.register(app, secrets=[hook_events.SECRET], allow=["127.0.0.1/32"])


@app.job
def send_receipt() -> None:
    """Gives the main workers a queue of their own."""


def enqueue(count: int) -> None:
    began = 0.0
    for number, (customer, url, event_id, body) in enumerate(hook_events.events(count)):
        if hook_events.HAS_LOOK_UP:
            deliver.publish(customer, {1: url}, body, event_id=event_id)
        else:
            deliver.enqueue(url, body, event_id=event_id)
        if number == 0:
            began = time.process_time()
    print(time.process_time() - began)


if __name__ == "__main__":
    enqueue(int(sys.argv[1]))
