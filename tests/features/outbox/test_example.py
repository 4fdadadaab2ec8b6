"""examples/multi_tenant delivers every committed event, although its web server is killed after commits."""

import contextlib
import json
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pytest

from tests.support.dependencies import require
from tests.support.program import Program
from tests.support.servers import die_with_parent, flavours, free_port
from tests.support.waiting import DEADLINE_S

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "multi_tenant"

#: The unchanged service, in a process that is killed just after the commit of certain orders.
KILLABLE = """
import os, signal
from sqlalchemy import event
from sqlalchemy.orm import Session
from service import Order, web

def die(*args):
    os.kill(os.getpid(), signal.SIGKILL)

@event.listens_for(Session, "transient_to_pending")
def arm(session, order):
    if isinstance(order, Order) and order.item == "die after":
        event.listen(session, "after_commit", die)
"""


@contextlib.contextmanager
def server(site, port, *args, **options):
    command = [sys.executable, *args, str(port)]
    with subprocess.Popen(command, cwd=site.folder, env=site.env, preexec_fn=die_with_parent, **options) as process:
        try:
            while True:
                assert process.poll() is None
                with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                    break
                time.sleep(0.05)
            yield process
        finally:
            process.kill()


def test_committed_events_arrive_once_and_in_order_after_the_producer_is_killed(postgres, servers, prefix, tmp_path):
    require("sqlalchemy", "fastapi", "uvicorn", "aiohttp", "standardwebhooks")
    from standardwebhooks import Webhook

    site = Program(
        tmp_path,
        {path.name: path.read_text() for path in EXAMPLE.glob("*.py")} | {"killable.py": KILLABLE},
        SHOP_DATABASE_URL=postgres.url,
        SHOP_ALLOW="127.0.0.1/32",
        BATCHQ_URL=servers.get(flavours()[0]).url,
        BATCHQ_PREFIX=prefix,
        BATCHQ_APP="service:app",
    )
    site.run("service.py")
    receiver_port, received = free_port(), tmp_path / "received"

    @contextlib.contextmanager
    def service_that_dies(tenant):
        port = free_port()

        def post(path, **data):
            headers = {"Content-Type": "application/json"}
            request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", json.dumps(data).encode(), headers)
            with urllib.request.urlopen(request, timeout=DEADLINE_S) as response:
                return json.load(response)

        with server(site, port, "-m", "uvicorn", "killable:web", "--port") as process:
            yield post
            with pytest.raises(ConnectionError):
                post(f"/tenants/{tenant}/orders", item="die after")
            assert process.wait() == -signal.SIGKILL

    with service_that_dies("acme") as post:
        secrets = {
            name: post("/tenants", name=name, url=f"http://127.0.0.1:{receiver_port}/{name}")["secret"]
            for name in ("acme", "globex")
        }
        post("/tenants/acme/orders", item="first")
    with service_that_dies("globex") as post:
        # This request also sends the event that the killed process left.
        post("/tenants/acme/orders", item="last")
        post("/tenants/globex/orders", item="first")

    [outbox] = json.loads(site.run("-m", "batchq", "status", "--json").stdout)["outbox"]
    assert outbox["queues"] == {"webhooks": 1}
    with received.open("w") as file, server(site, receiver_port, "receiver.py", stdout=file):
        site.burst("--concurrency", "20", app="service:app")

    events = {name: [] for name in secrets}
    for request in map(json.loads, received.read_text().splitlines()):
        tenant = request["path"][1:]
        data = Webhook(secrets[tenant]).verify(request["body"], request["headers"])["data"]
        events[tenant].append((data["id"], data["item"]))
    assert events == {
        name: postgres.execute(f"select id, item from tenant_{name}.orders order by id") for name in events
    }
    assert [[item for _, item in one] for one in events.values()] == [
        ["first", "die after", "last"],
        ["first", "die after"],
    ]
    assert postgres.execute("select * from batchq_outbox") == []
