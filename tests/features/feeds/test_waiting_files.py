"""A feed is not current while a file that its schedule has seen is waiting."""

import os
import shutil
import time

import pytest

from batchq import App, Snooze
from batchq.features.feeds import declared
from tests.features.feeds.prices import Prices


@pytest.fixture
def prices(tmp_path):
    prices = Prices(App(), tmp_path)
    prices.feed = prices.app.feed("prices", prices.save, key="sku", on_removed="remove", files=tmp_path / "p-*.csv")
    return prices


def deliver(prices, name, rows, age_s=0):
    os.utime(prices.write(rows, f"{name}.csv"), (time.time() - age_s,) * 2)


def test_feed_is_running_and_then_late_even_if_newer_files_replace_the_waiting_one(prices, monkeypatch):
    def snooze(*args):
        raise Snooze(60, "the database is down")

    with prices.app.testing() as jobs:
        deliver(prices, "p-2026-01-05", "a,1")
        jobs.run_for("6m")
        with monkeypatch.context() as patch:
            patch.setattr(declared, "import_file", snooze)
            for day, state in ("06", "running"), ("07", "late"):
                deliver(prices, f"p-2026-01-{day}", "a,2")
                jobs.run_for("40m")
                assert prices.state().startswith(f"{state}: a new file has waited")
                assert prices.state().endswith("the database is down")
        jobs.run_for("6m")
        assert (prices.feed.status().state, prices.target) == ("current", {"a": 2})


def test_first_file_that_may_still_be_written_is_running(tmp_path):
    with App(f"spool:{tmp_path}/spool", durability="process") as app:
        prices = Prices(app, tmp_path)
        feed = app.feed("prices", prices.save, key="sku", files=tmp_path / "p-*.csv", min_age="30m")
        deliver(prices, "p-1", "a,1")
        with pytest.raises(Snooze):
            feed._take_new_file()
        assert feed.status().state == "running"
        assert "min_age" in feed.status().why
        (tmp_path / "p-1.csv").unlink()
        feed._take_new_file()
        assert prices.state() == "late: no file has come yet"


def test_long_min_age_does_not_make_a_feed_late(tmp_path, monkeypatch):
    with App(f"spool:{tmp_path}/spool", durability="process") as app:
        prices = Prices(app, tmp_path)
        feed = app.feed("prices", prices.save, key="sku", files=tmp_path / "p-*.csv", min_age="2h")
        deliver(prices, "p-1", "a,1")
        with pytest.raises(Snooze):
            feed._take_new_file()
        now_ms = app.store.now_ms()
        for minutes, state in (170, "running"), (190, "late"):
            monkeypatch.setattr(type(app.store), "now_ms", lambda _, later=now_ms + minutes * 60_000: later)
            assert feed.status().state == state


def test_child_is_not_current_while_it_waits_for_its_parents_new_file(prices):
    child = prices.app.feed("stock", prices.save, key="sku", files=prices.folder / "s-*.csv", after=prices.feed)
    with prices.app.testing() as jobs:
        deliver(prices, "p-2026-01-05", "a,1")
        deliver(prices, "s-2026-01-05", "a,1")
        jobs.run_for("11m")
        assert child.status().state == "current"
        deliver(prices, "p-2026-01-06", "a,2")
        deliver(prices, "s-2026-01-06", "a,2")
        with pytest.raises(Snooze):
            child._take_new_file()
        assert child.status().state == "running"
        assert "the feed prices" in child.status().why
        jobs.run_for("11m")
        assert child.status().state == "current"


def test_file_that_came_with_another_removes_no_record_after_an_earlier_acceptance(prices):
    with prices.app.testing() as jobs:
        deliver(prices, "p-mon-1", "a,1|b,1|c,1", age_s=86_401)
        deliver(prices, "p-mon-2", "a,2|b,2|c,2", age_s=86_400)
        jobs.run_for("6m")
        prices.app.accept_feed("prices")
        jobs.run_for("6m")
        deliver(prices, "p-tue-1", "a,3", age_s=2)
        deliver(prices, "p-tue-2", "b,3|c,3", age_s=1)
        jobs.run_for("6m")
        assert (prices.feed.status().state, prices.target) == ("refused", {"a": 2, "b": 2, "c": 2})


def test_schedule_in_a_test_takes_only_the_files_that_the_test_delivers(prices):
    deliver(prices, "p-2026-01-09", "real,1")
    with prices.app.testing() as jobs:
        jobs.run_for("11m")
        assert prices.target == {}
        deliver(prices, "p-2026-01-05", "a,1")
        jobs.run_for("11m")
        assert prices.target == {"a": 1}


def test_each_test_can_deliver_a_copy_that_keeps_its_modification_time(prices, tmp_path):
    fixture = prices.write("a,1", "fixture.csv")
    for _ in range(2):
        prices.target.clear()
        with prices.app.testing() as jobs:
            shutil.copy2(fixture, tmp_path / "p-2026-01-05.csv")
            jobs.run_for("11m")
        assert prices.target == {"a": 1}
