"""Recovery from a crash at each point that FORMAT.md names for writing, ingesting and forwarding an inbox file."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, get_args

import pytest

from batchq.core.storage.store import RetentionPeriods, Store
from batchq.job import Completed, NewJob
from batchq.spool import SpoolStore, inbox
from batchq.spool.inbox_format import address_of
from batchq.spool.tools.check import Level, check, is_healthy
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.redis.durability import ForwardConfirm
from batchq.stores.redis.store import RedisStore
from tests.support.crashes import crash_at
from tests.support.servers import Server
from tests.support.spools import ingest
from tests.support.waiting import until

Q = "mail"
N = 60

DROP = """
import sys
from batchq.job import NewJob
from batchq.spool import drop
drop(sys.argv[3], [("mail", NewJob(f"a{n}", b'{"job":"send"}')) for n in range(60)], to=sys.argv[4])
"""
INGEST = """
import sys
from batchq.spool import SpoolStore
from tests.support.spools import ingest
ingest(SpoolStore(sys.argv[3]))
"""
FORWARD = """
import sys
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.redis.store import RedisStore
from batchq.core.storage.store import RetentionPeriods
store = RedisStore(sys.argv[1], prefix=sys.argv[2])
forwarder = RedisDrain(store, sys.argv[3], RetentionPeriods(), confirm=sys.argv[5], hold_s=0.0)
while forwarder.waiting() + forwarder.unconfirmed():
    forwarder.run()
"""

POINTS = [
    *(("drop", point, "left pending") for point in ("P1", "P2", "P3", "P4", "P5", "P6")),
    *(("ingest", point, "completed") for point in ("I1", "I2", "T3", "T4", "I4", "I5")),
    *(("reply", point, "completed") for point in ("I1", "W1", "W2", "W3", "W5")),
    *((confirm, point, "completed") for confirm in ("waitaof", "grace") for point in ("W1", "W2", "W3", "W4", "W5")),
]


@pytest.fixture(scope="module")
def syncing_server(starts_processes) -> Iterator[Server]:
    """A server that supports WAITAOF, whichever server the other tests use."""
    server = Server("valkey", "--appendonly", "yes", "--appendfsync", "always")
    yield server
    server.stop()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "s"


def complete_pending(store: Store) -> list[str]:
    """Complete all pending jobs and return their ids."""
    worker = f"w-{os.urandom(4).hex()}"
    store.register(Q, worker, 60_000)
    ran = []
    while claims := store.claim(Q, worker, 480, 0).claims:
        ran += [claim.id for claim in claims]
        store.acknowledge(Q, worker, [Completed(claim) for claim in claims])
    return ran


@pytest.mark.slow_variants("drop-P[^4]|ingest-(I|T3)|reply-(I1|W[135])|waitaof-W[^4]|grace-W[^3]")
@pytest.mark.parametrize(("operation", "point", "meanwhile"), POINTS)
def test_spool_is_consistent_and_recovers_after_two_crashes(
    redis_server: Server, syncing_server: Server, prefix: str, path: Path, operation: str, point: str, meanwhile: str
) -> None:
    server = syncing_server if operation == "waitaof" else redis_server
    remote = RedisStore(server.url, prefix=prefix)
    address = "" if operation == "ingest" else address_of(remote.destination)
    args = (server.url, prefix, str(path), address, operation)
    code = {"drop": DROP, "ingest": INGEST}.get(operation, FORWARD)
    store: Store = remote
    confirm: Any = operation if operation in get_args(ForwardConfirm) else "reply"
    sweep: Callable[[], object] = RedisDrain(remote, path, RetentionPeriods(), confirm=confirm, hold_s=0.0).run
    if operation == "ingest":
        local = SpoolStore(path)
        store, sweep = local, lambda: ingest(local)
    if operation != "drop":
        # Use three files, so that the second crash still has one to process.
        for part in range(3):
            inbox.drop(path, [(Q, one) for one in _jobs()[part::3]], to=address)
    ran: list[str] = []
    for _ in range(2):
        crash_at(point, code, *args)
        found = check(str(path))
        assert is_healthy(found), found
        if meanwhile == "completed":
            ran += complete_pending(store)
    until(lambda: (sweep(), inbox.census(path))[1][:2] == (0, 0) and not inbox.census(path).sent, "the inbox is empty")
    ran += complete_pending(store)
    found = check(str(path), repair=True)
    assert {one.level for one in found} <= {Level.NOTE, Level.MENDED}, found
    arrived = operation != "drop" or point in ("P5", "P6")
    expected = [f"a{n}" for n in range(N)] if arrived else []
    # A repeated drop uses the same ids, so it adds no new ones.
    assert sorted(set(ran)) == sorted(expected)
    if operation != "drop":
        assert len(ran) == len(expected)
    assert inbox.census(path) == inbox.Census(0, 0, 0)
    store.close()


def _jobs() -> list[NewJob]:
    return [NewJob(f"a{n}", b'{"job":"send"}') for n in range(N)]
