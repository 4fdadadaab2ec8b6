"""An import, a schedule, a master and an operator all write a feed's record, and none undoes another's change."""

from contextlib import contextmanager
from itertools import count

import pytest

from batchq import App, ConfigError
from batchq.features.feeds.actions import accept, find_feed, request_run
from batchq.features.feeds.progress import remember_failures
from batchq.features.feeds.record import FEEDS, read_files, read_records, store_declarations
from tests.features.feeds.prices import Prices, numbered


@contextmanager
def interrupted(store, number, other_writer):
    """Let another writer come between the reading of a feed's record and its write with this number."""
    save_import, writes, happened = store.save_import, count(), []

    def save(queue, *args, **kwargs):
        if queue == FEEDS and next(writes) == number:
            happened.append(other_writer())
        return save_import(queue, *args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "save_import", save)
        yield happened


@pytest.fixture
def prices(tmp_path):
    """A feed with a rejected row and a dead job."""
    prices = Prices(App(), tmp_path)
    prices.feed = prices.app.feed("prices", prices.save, key="sku", on_removed="remove", files=tmp_path / "prices.csv")
    prices.down.add("k0")
    with prices.app.testing() as prices.jobs:
        prices.write(f"{numbered(20)}|z,x")
        prices.jobs.run_for("6m")
        yield prices


def record(prices):
    return find_feed(prices.app.store, "prices")


def redeclare(prices):
    [(feed_id, declared)] = prices.app.registry.feeds.items()
    store_declarations(prices.app.store, {feed_id: declared | {"due": "0 6 * * *"}})


#: What each writer does, and a field of the record that shows it.
WRITERS = {
    "declaration": (redeclare, "due"),
    "failures": (lambda prices: remember_failures(prices.app.store), "failures"),
    "accept": (lambda prices: accept(prices.app.store, record(prices), None), "tolerated"),
    "restore": (lambda prices: request_run(prices.app.store, record(prices), backup_age_ms=1), "restored_ms"),
}


@pytest.mark.parametrize(("first", "second"), [(one, other) for one in WRITERS for other in WRITERS if one != other])
def test_both_of_two_simultaneous_changes_are_kept(prices, first, second):
    (write, field), (interfere, other_field) = WRITERS[first], WRITERS[second]
    with interrupted(prices.app.store, 0, lambda: interfere(prices)):
        write(prices)
    assert getattr(record(prices), field)
    assert getattr(record(prices), other_field)


@pytest.mark.gate
@pytest.mark.parametrize("is_second_restore", [False, True])
def test_restore_at_any_write_of_a_scheduled_import_is_repaired_afterwards(prices, is_second_restore):
    def restore():
        prices.target.clear()
        request_run(prices.app.store, record(prices), backup_age_ms=1)

    prices.down.clear()
    for number in count():
        if is_second_restore:
            restore()
        prices.write(f"a,1|b,{number}|{numbered(20)}")
        with interrupted(prices.app.store, number, restore) as happened:
            prices.jobs.run_for("5m")
        if not happened:
            break
        prices.jobs.run_for("5m")
        assert (prices.feed.status().state, len(prices.target)) == ("current", 22)
    assert number > 4


@pytest.mark.parametrize("writer", ["declaration", "failures", "restore"])
def test_import_is_not_undone_by_a_writer_that_has_read_the_record_before_it(prices, writer):
    prices.down.clear()
    with interrupted(prices.app.store, 0, lambda: prices.feed.run(prices.write(numbered(20), "next.csv"))):
        WRITERS[writer][0](prices)
    assert (record(prices).file, record(prices).rejected, record(prices).failures) == ("next.csv", 0, [])


def test_acceptance_does_not_pass_the_rejected_rows_of_a_file_that_has_just_come(prices):
    with (
        interrupted(prices.app.store, 0, lambda: prices.feed.run(prices.write(f"{numbered(20)}|y,x", "next.csv"))),
        pytest.raises(ConfigError, match="has just changed"),
    ):
        prices.app.accept_feed("prices")
    assert record(prices).has_new_rejects


def test_master_does_not_bring_back_a_forgotten_feed(prices):
    with interrupted(prices.app.store, 0, lambda: record(prices).forget(prices.app.store)):
        remember_failures(prices.app.store)
    assert prices.app.feeds() == []


def test_history_has_each_delivery_once_with_its_first_import(prices):
    def history():
        [files] = read_files(prices.app.store, read_records(prices.app.store))
        return [(one["file"], one.get("is_refused", False), one["import_id"]) for one in files]

    first = record(prices).record[1]
    prices.write("", "empty.csv")
    for _ in range(2):
        prices.jobs.advance("1s")
        with pytest.raises(ConfigError):
            prices.feed.run(prices.folder / "empty.csv")
        prices.feed.run()
    assert history() == [("prices.csv", False, first), ("empty.csv", True, None)]
