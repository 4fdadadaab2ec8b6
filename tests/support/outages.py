"""Pools on a dedicated server, which a test may kill, stop, fill and restart."""

import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from batchq.job import Completed, random_name
from batchq.stores.redis.durability import Confirmation
from batchq.stores.redis.store import RedisStore
from tests.support.operations import check_totals
from tests.support.rig import Rig, opened
from tests.support.servers import Server, flavours
from tests.support.snippets import HELD

APP = (
    HELD
    + """
@app.job
def work(seconds=0.0):
    note("S")
    time.sleep(seconds)
    note("E")


@app.job(max_attempts=3, backoff=fixed(0.1))
def fails():
    note("S")
    raise ValueError("no")
"""
)

#: With these options, acknowledged writes survive when the server is killed.
DURABLE = ("--appendonly", "yes", "--appendfsync", "always")

_DOCS = Path(__file__).parents[2] / "docs" / "redis.md"


def documented_rights() -> list[str]:
    """Return the rules of the ACL example in the docs, as arguments for ACL SETUSER."""
    [block] = re.findall(r"^user batchq (.*?)^```", _DOCS.read_text(), re.DOTALL | re.MULTILINE)
    return str(block).split()


@pytest.fixture(params=flavours())
def flavour(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def serve(flavour: str, starts_processes: None) -> Iterator[Callable[..., Server]]:
    """A function that starts a server with the given options. The server stops with the test."""
    running: list[Server] = []

    def start(*options: str) -> Server:
        running.append(Server(flavour, *options))
        return running[-1]

    yield start
    for server in running:
        server.stop()


@pytest.fixture
def own_server(serve: Callable[..., Server]) -> Server:
    """A server of each flavour that no other test uses, so the test may stop or reconfigure it."""
    return serve()


@pytest.fixture
def rig_on(tmp_path: Path, flavour: str, prefix: str, starts_processes: None) -> Iterator[Callable[..., Rig]]:
    """A function that opens a rig on a given server."""
    made: list[object] = []

    def make(server: Server) -> Rig:
        entered = opened(tmp_path, flavour, server.url, prefix)
        made.append(entered)
        rig = entered.__enter__()
        rig.app(APP)
        return rig

    yield make
    for entered in made:
        entered.__exit__(None, None, None)  # type: ignore[attr-defined]


@pytest.fixture
def single_attempt() -> Callable[..., RedisStore]:
    """Opens a store that does not retry."""
    return partial(RedisStore, patience_s=0)


@pytest.fixture
def short_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server gives up on a confirmation after 50 ms, so `enqueue_timeout` can be long enough for its reply."""
    commands = Confirmation._commands
    monkeypatch.setattr(Confirmation, "_commands", lambda self, replicas, ms: commands(self, replicas, min(ms, 50)))


Q = "mail"


def complete_all(store: RedisStore, queue: str = Q) -> list[str]:
    """Claim and complete every pending job, and return their ids."""
    worker = random_name()
    store.register(queue, worker, 60_000)
    done: list[str] = []
    while claims := store.claim(queue, worker, 100, 0).claims:
        store.acknowledge(queue, worker, [Completed(claim) for claim in claims])
        done += [claim.id for claim in claims]
    return done


@pytest.fixture
def spool(tmp_path: Path) -> Path:
    """The path of the spool, which may not exist yet."""
    return tmp_path / "spool"


@pytest.fixture
def redis_store(redis_server: Server, prefix: str) -> Iterator[RedisStore]:
    """A store with a direct connection. Teardown checks that its totals account for every job."""
    store = RedisStore(redis_server.url, prefix=prefix)
    yield store
    check_totals(store)
    store.close()
