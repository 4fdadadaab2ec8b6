"""The records of imports are listed newest first, and are deleted after their batch."""

import pytest

from batchq.core.formats.batch import NewBatch
from batchq.core.storage.store import RetentionPeriods
from tests.support.operations import OUTCOMES, Q, a_job, acknowledge_one, register_worker, take


def test_record_is_kept_as_long_as_its_batch(store, clock):
    for name in ("ended", "busy"):
        store.begin(Q, NewBatch(name))
        for page in range(3):
            store.save_import(Q, name, page, b"page %d" % page)
        clock.advance(1)
    store.enqueue(Q, [a_job("a")._replace(batch="busy")])
    assert (store.imports(Q, 5), store.imports(Q, 1)) == (["busy", "ended"], ["busy"])
    assert [store.import_page(Q, "ended", page) for page in (2, 3)] == [b"page 2", b""]
    clock.advance(RetentionPeriods().batch_keep_ms)
    store.promote(Q)
    assert store.imports(Q, 5) == ["busy"]
    assert [store.import_page(Q, name, 2) for name in ("ended", "busy")] == [b"", b"page 2"]


def test_expiring_value_is_replaced_and_outlasts_the_records(store, clock):
    keep_ms = RetentionPeriods().batch_keep_ms
    for data in (b"b", b"a", b"b", b"b", b"a"):
        store.save_expiring_value("key", data, 2 * keep_ms)
        assert store.expiring_value("key") == data
    assert (store.expiring_value("other"), store.queues()) == (b"", [])
    clock.advance(keep_ms)
    store.promote(Q)
    assert store.expiring_value("key") == b"a"


@pytest.mark.parametrize("suffix", ["", ".2"])
def test_import_and_its_corrections_are_deleted_together(store, clock, suffix):
    def kept_after(days):
        clock.advance(days * 86_400_000)
        store.promote(Q)
        return len(store.batches(Q)), store.imports(Q, 5)

    first = "import-0123456789ab"
    for batch_id in first, f"{first}.1", f"{first}.2", "import-0123456789ac":
        store.begin(Q, NewBatch(batch_id))
    store.save_import(Q, first, 0, b"record")
    store.enqueue(Q, [a_job("a", batch=first + suffix)])
    register_worker(store)
    acknowledge_one(store, OUTCOMES["bury"](*take(store)))
    assert kept_after(8) == (3, [first])
    store.requeue(Q, ["a"])
    assert kept_after(8) == (3, [first])
    store.cancel(Q, ["a"])
    assert kept_after(6) == (3, [first])
    assert kept_after(2) == (0, [])


def test_page_is_replaced_only_if_it_has_the_expected_content(store):
    steps = [(b"a", b"other", False), (b"b", b"", True), (b"c", b"", False), (b"d", b"b", True), (b"e", b"b", False)]
    for data, expected, is_saved in steps:
        assert store.save_import(Q, "feed", 0, data, expected) is is_saved
    assert store.import_page(Q, "feed", 0) == b"d"
