"""Deliver signed webhooks to 20 customers. Temporary failures are retried, and permanent ones are not.

In this folder, with batchq and its `webhooks` extra installed:

    python webhooks.py receive                            # terminal 1: a receiver that is often busy, on port 8765
    python webhooks.py                                    # terminal 2: sends 100 events
    BATCHQ_APP=webhooks:app batchq jobs --state dead      # deliveries whose endpoint is gone
    BATCHQ_APP=webhooks:app batchq runs --search evt-42   # the attempts of one delivery

Jobs are stored in var/webhooks beside this file, unless BATCHQ_URL names a Redis server.
"""

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from batchq import App, exponential, webhooks

PORT = int(os.environ.get("RECEIVER_PORT", "8765"))

app = App(spool=Path(__file__).parent / "var/webhooks")
deliver = webhooks.register(
    app,
    secrets=["whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"],
    # Private addresses are refused by default.
    allow=["127.0.0.1/32"],
    # The default delays start at 5 seconds.
    backoff=exponential(0.5, cap=60),
)


def send_events() -> None:
    created = 0
    for number in range(100):
        customer = f"customer-{number % 20}"
        # Groups take turns, so one customer's backlog does not delay the others. The job id prevents duplicates if
        # this program runs again.
        call = deliver.options(group=customer, job_id=f"evt-{number}")
        ref = call.enqueue(f"http://127.0.0.1:{PORT}/{customer}", {"type": "order.paid", "order": number})
        created += ref.created
    print(f"{created} deliveries enqueued")


seen: set[str] = set()


class Receiver(BaseHTTPRequestHandler):
    """Answers a third of the first attempts with 503, and one customer's with 410. It does not check signatures."""

    def do_POST(self) -> None:
        event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        # The id is the same in every attempt.
        event_id = self.headers["webhook-id"]
        if self.path == "/customer-13":
            self.send_response(410)
        elif event["order"] % 3 == 0 and event_id not in seen:
            self.send_response(503)
        else:
            print("accepted", event_id, flush=True)
            self.send_response(204)
        seen.add(event_id)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


class Server(HTTPServer):
    # The default of 5 is too small for 20 concurrent deliveries.
    request_queue_size = 64


if __name__ == "__main__":
    if sys.argv[1:] == ["receive"]:
        Server(("127.0.0.1", PORT), Receiver).serve_forever()
    else:
        # The block ends when the deliveries and their retries have run. In production, use `batchq start`.
        with app.pool(1, concurrency=20):
            send_events()
