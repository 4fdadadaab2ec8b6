"""A store's clock, description, traits and fork hook."""

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Store
from batchq.job import Completed
from tests.support.operations import (
    Q,
    acknowledge_one,
    active,
    listed,
    put,
    read,
    register_worker,
)
from tests.support.stores import Backend


def test_store_clock_is_used_for_jobs_and_leases(store: Store, clock: Backend) -> None:
    before = store.now_ms()
    clock.advance(3_600_000)
    after = store.now_ms()
    assert after - before >= 3_600_000
    put(store, "a")
    assert after <= read(store, "a").enqueued_ms <= store.now_ms()
    assert abs(store.leases(Q).now_ms - store.now_ms()) < 2_000


def test_info_reports_the_kind_url_and_version(store: Store, backend: Backend) -> None:
    info = store.info()
    assert info.kind == store.traits.kind
    assert info.url.startswith({"memory": "memory:", "spool": "spool:"}.get(backend.kind, "redis://"))
    assert info.version


def test_traits_describe_the_kind_of_store(store: Store, backend: Backend) -> None:
    expected = {"memory": ("memory", False, False), "spool": ("spool", True, True)}
    assert (store.traits.kind, store.traits.shared, store.traits.durable) == expected.get(
        backend.kind, ("redis", True, store.traits.durable)
    )
    assert 0 < store.traits.idle_wait_s <= 60


def test_store_is_usable_after_before_fork(store: Store) -> None:
    register_worker(store)
    claim = active(store, "a")
    store.before_fork()
    assert acknowledge_one(store, Completed(claim)) is ResultCode.OK
    store.before_fork()
    put(store, "b")
    assert listed(store, State.PENDING) == ["b"]
