"""The status that each master publishes."""

from batchq.core.storage.store import Store
from tests.support.stores import Backend
from tests.support.waiting import until


def test_latest_status_of_each_master_is_listed(store: Store) -> None:
    assert store.masters() == []
    store.publish("m1", {"pid": 1, "workers": [{"id": "ü", "running_ms": None}]}, 60_000)
    store.publish("m2", {"pid": 2}, 60_000)
    store.publish("m1", {"pid": 1, "workers": []}, 60_000)
    assert sorted(store.masters(), key=lambda status: int(status["pid"])) == [{"pid": 1, "workers": []}, {"pid": 2}]


def test_publishing_an_empty_status_removes_the_master(store: Store) -> None:
    store.publish("m1", {"pid": 1}, 60_000)
    store.publish("m2", {"pid": 2}, 60_000)
    store.publish("m1", {}, 60_000)
    assert store.masters() == [{"pid": 2}]
    store.publish("m1", {"pid": 1}, 60_000)
    assert len(store.masters()) == 2


def test_status_expires_after_its_ttl(store: Store, clock: Backend) -> None:
    store.publish("silent", {"pid": 1}, 50)
    store.publish("alive", {"pid": 2}, 3_600_000)
    clock.advance(60_000)
    until(lambda: store.masters() == [{"pid": 2}], "the silent master's status expires")
