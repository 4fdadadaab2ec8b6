"""Starts the webhook service with two sample customers, sends them events, and prints the links to their pages.

    pip install flask sqlalchemy aiohttp certifi
    python demo.py

The data is in the folder var, beside this file. Delete it to start afresh, or before you choose another PORT.

In production, import `service` and create the tables of `Base.metadata`, which then include the outbox. Run
`batchq start service:app`, serve `portal:web`, and call `service.publish`. On several hosts, set
BATCHQ_URL to one Redis and WEBHOOKS_DATABASE_URL to one PostgreSQL database.
"""

import os

# The sample receivers are on this machine, whose addresses are otherwise refused.
os.environ.setdefault("WEBHOOKS_ALLOW", "127.0.0.1/32")

from flask import request
from models import Base, Customer, Endpoint, engine, transaction
from portal import web
from service import app, publish
from sqlalchemy import select
from werkzeug.serving import make_server

PORT = int(os.environ.get("PORT", "8000"))
SITE = f"http://127.0.0.1:{PORT}"
#: The event types of each customer's receivers.
SAMPLES = {
    "acme": {"shop": ["order.paid", "order.shipped"], "flaky": ["order.paid"], "gone": ["order.shipped"]},
    "globex": {"shop": ["order.paid"]},
}
refused_once: set[str] = set()


@web.post("/receivers/<name>")
def receiver(name: str) -> tuple[str, int]:
    if name == "gone":
        return "This endpoint was removed.", 410
    if name == "flaky" and request.headers["webhook-id"] not in refused_once:
        refused_once.add(request.headers["webhook-id"])
        return "<h1>Not now</h1><script>alert(1)</script>", 400
    return "<b>Thanks</b>", 200


def add_samples() -> None:
    with transaction() as session:
        for name, receivers in SAMPLES.items():
            if session.get(Customer, name) is None:
                urls = {f"{SITE}/receivers/{path}": types for path, types in receivers.items()}
                endpoints = [Endpoint(url=url, event_types=types) for url, types in urls.items()]
                session.add(Customer(name=name, endpoints=endpoints))
            publish(session, name, "order.paid", {"order": 7})
            publish(session, name, "order.shipped", {"order": 7})


def print_links() -> None:
    with transaction() as session:
        for customer in session.scalars(select(Customer)):
            print(f"{customer.name}: {SITE}/portal/{customer.token}", flush=True)


if __name__ == "__main__":
    Base.metadata.create_all(engine)
    with app.pool(1, concurrency=200, isolated=False, wait=False):
        server = make_server("127.0.0.1", PORT, web, threaded=True)
        add_samples()
        print_links()
        server.serve_forever()
