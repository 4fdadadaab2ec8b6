"""Producers under gevent's monkey-patching."""

import subprocess
import sys

from batchq.stores.redis.transport.pool import MAX_LINKS
from tests.support.waiting import DEADLINE_S

PRELUDE = """
from gevent import monkey, spawn
monkey.patch_all()
import sys
from batchq import App
app = App(sys.argv[1], spool=sys.argv[2], fallback_ephemeral=True, enqueue_timeout=sys.argv[3])
"""


def run(code, server, spool, enqueue_timeout):
    command = [sys.executable, "-c", PRELUDE + code, server.url, spool, enqueue_timeout]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def test_enqueue_times_out_on_a_hung_server(serve, spool):
    code = """
import redis
while app.enqueue("work").spooled:
    pass
redis.from_url(sys.argv[1]).client_pause(600_000)
calls = [spawn(app.enqueue, "work") for _ in range(100)]
print(all(call.get().spooled for call in calls))
"""
    assert run(code, serve(), spool, "300ms") == ["True"]


def test_burst_of_greenlets_shares_a_bounded_number_of_connections(serve, spool):
    code = """
calls = [spawn(app.enqueue, "work") for _ in range(1000)]
print(sum(call.get().spooled for call in calls), app.store.stats("default").counts["pending"])
"""
    server = serve()
    before = server.client.info("stats")["total_connections_received"]
    assert run(code, server, spool, "30s") == ["0", "1000"]
    assert 1 < server.client.info("stats")["total_connections_received"] - before <= MAX_LINKS
