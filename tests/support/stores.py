"""Fixtures that run a test on the memory store, the spool and every Redis flavour."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from batchq.core.storage.store import RetentionPeriods, Store
from batchq.core.util.clock import ManualClock
from batchq.errors import StoreFull
from batchq.spool import SpoolStore
from batchq.spool.engine.store import SqlStore
from batchq.stores.memory import MemoryStore
from batchq.stores.redis.store import RedisStore
from tests.support.operations import check_totals
from tests.support.rig import check_spool
from tests.support.servers import FLAVOURS, Servers, flavours

STORES = ("memory", "spool", *flavours())


class Backend:
    """Opens stores of one kind, which share a clock that the test advances."""

    def __init__(self, kind: str, folder: Path, prefix: str, servers: Servers) -> None:
        self.kind = kind
        self._folder = folder
        self._prefix = prefix
        self._servers = servers
        self._clock = ManualClock()
        self._made = 0
        self.is_full = False
        #: The name of each open store's data.
        self.opened: dict[Store, str] = {}
        self._handles: list[Store] = []

    def open(self, retention: RetentionPeriods = RetentionPeriods()) -> Store:  # noqa: B008 - a frozen value
        """Open a new, empty store."""
        self._made += 1
        name = f"{self._prefix}-{self._made}"
        store = self._open(retention, name)
        self.opened[store] = name
        return store

    def another(self, store: Store) -> Store:
        """Open a second handle on the same data, as another process would. A memory store is returned itself."""
        if self.kind == "memory":
            return store
        self._handles.append(self._open(RetentionPeriods(), self.opened[store]))
        return self._handles[-1]

    def _open(self, retention: RetentionPeriods, name: str) -> Store:
        if self.kind == "memory":
            return MemoryStore(retention=retention, clock=self._clock)
        if self.kind == "spool":
            return SpoolStore(self._folder / name, retention=retention, clock=self._clock)
        server = self._servers.get(self.kind)
        server.client.set(f"{name}:clock-frozen", self._clock.now_us(), nx=True)
        return RedisStore(server.url, prefix=name, retention=retention, clock_offset=True)

    def advance(self, ms: float) -> None:
        """Move the clock of every store in this test. No clock moves otherwise."""
        self._clock.advance(ms)
        if self.kind in FLAVOURS:
            was_full = self.is_full
            self.set_full(False)
            # The scripts add this key to the frozen time, in microseconds.
            for name in self.opened.values():
                self._servers.get(self.kind).client.incrby(f"{name}:clock-offset", int(ms * 1000))
            self.set_full(was_full)

    def set_full(self, is_full: bool) -> None:
        """Put Redis over its memory limit, or make the SQL engine's check for free space fail."""
        if is_full == self.is_full:
            return
        self.is_full = is_full
        if self.kind in FLAVOURS:
            self._servers.get(self.kind).client.config_set("maxmemory", int(is_full))
            return
        for store in self.opened:
            if is_full:
                store._database.check_room = Mock(side_effect=StoreFull("The disk is full."))
            else:
                del store._database.check_room

    def stored(self, store: Store) -> set[str]:
        """Return the names of the store's non-empty tables, or of its keys that do not expire."""
        if isinstance(store, SqlStore):
            with store._database.read() as db:
                tables = [name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type='table'")]
                return {name for name in tables if db.execute(f"SELECT 1 FROM {name}").fetchone()}
        client = self._servers.get(self.kind).client
        keys = client.keys(f"{self.opened[store]}:{{*")
        return {key.decode().partition("}:")[2] for key in keys if client.pttl(key) == -1}

    def lose_row(self, store: Store, queue: str, id: str) -> None:
        """Delete a job's data but leave its id in its list."""
        if self.kind in FLAVOURS:
            assert self._servers.get(self.kind).client.hdel(f"{self.opened[store]}:{{{queue}}}:rows", id) == 1
        else:
            pytest.skip("the SQL engine has no list of ids apart from the job rows")

    def limiter_entries(self, store: Store, queue: str) -> int:
        """Count the rows or keys that the store keeps for limiters."""
        if isinstance(store, SqlStore):
            with store._database.read() as db:
                tables = ("gate", "guest", "waiter", "visit", "passed", "spent", "line_turn", "woken", "pace")
                return sum(db.execute(f"SELECT count(*) FROM {table}").fetchone()[0] for table in tables)
        names = ("gates", "passes", "waiters", "visits", "passed", "line_order", "line_turns", "woken", "paces")
        keys = (f"{self.opened[store]}:{{{queue}}}:{name}" for name in names)
        return sum(map(self._servers.get(self.kind).client.exists, keys))

    def discard(self, store: Store) -> None:
        """Check a store's totals and close it before the test ends."""
        try:
            check_totals(store)
        finally:
            del self.opened[store]
            store.close()

    def close(self) -> None:
        self.set_full(False)
        for store in (*self._handles, *self.opened):
            store.close()
            if isinstance(store, SpoolStore):
                check_spool(store.path)


@pytest.fixture(params=STORES)
def backend(request: pytest.FixtureRequest, tmp_path: Path, prefix: str, servers: Servers) -> Iterator[Backend]:
    """A backend of each kind. The totals of its stores must add up when the test ends."""
    made = Backend(request.param, tmp_path, prefix, servers)
    yield made
    try:
        for store in made.opened:
            check_totals(store)
    finally:
        made.close()


@pytest.fixture
def store(backend: Backend) -> Store:
    """An empty store."""
    return backend.open()


@pytest.fixture
def clock(backend: Backend) -> Backend:
    """The clock of the test's stores. Move it with `advance(ms)` and read it with `store.now_ms()`."""
    return backend


@pytest.fixture
def host_clock(backend: Backend, monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    """The producer's clock, which moves with the store's, so that the time of a delayed call is exact."""
    monkeypatch.setattr("batchq.stores.redis.base.SYSTEM", backend._clock)
    return backend._clock
