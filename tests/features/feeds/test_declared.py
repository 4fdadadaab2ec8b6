"""`app.feed` imports each new file of a folder once."""

import asyncio
import os
import time

import pytest

from batchq import App, ConfigError
from batchq.features.feeds.actions import find_feed, request_run
from tests.features.feeds.prices import Prices, numbered


def declare(prices, name="prices", files="prices-*.csv", **options):
    options = {"key": "sku", "on_removed": "remove", "files": files and prices.folder / files} | options
    return prices.app.feed(name, prices.save, **options)


@pytest.fixture
def prices(tmp_path):
    prices = Prices(App(), tmp_path)
    prices.feed = declare(prices, due="0 6 * * *")
    with prices.app.testing() as prices.jobs:
        yield prices


def deliver(prices, name, rows, hours_old=0):
    os.utime(prices.write(rows, f"prices-{name}.csv"), (time.time() - 3600 * hours_old,) * 2)


def calls_within_minutes(prices):
    prices.calls.clear()
    prices.jobs.run_for("11m")
    return prices.calls


def test_each_file_is_imported_once_and_a_missing_one_is_late(prices):
    assert calls_within_minutes(prices) == []
    assert prices.state() == "late: no file has come yet"
    deliver(prices, "a", "a,1|b,1", hours_old=1)
    assert calls_within_minutes(prices) == ["a", "b"]
    deliver(prices, "b", "a,2")
    assert calls_within_minutes(prices) == ["-b", "a"]
    assert len(list(prices.app.batches())) == 2
    assert prices.feed.status().state == "current"
    prices.jobs.advance("31h")
    assert prices.feed.status().state == "late"


def test_latest_date_wins_unless_the_last_file_has_none(prices):
    deliver(prices, "2026-01-07", "a,7", hours_old=3)
    deliver(prices, "2026-01-06", "a,6", hours_old=2)
    calls_within_minutes(prices)
    assert prices.target == {"a": 7}
    deliver(prices, "corrected", "a,8", hours_old=1)
    calls_within_minutes(prices)
    assert prices.target == {"a": 8}


def test_refused_file_is_tried_once_and_imported_when_it_is_accepted(prices, caplog):
    deliver(prices, "a", numbered(30), hours_old=1)
    calls_within_minutes(prices)
    deliver(prices, "b", numbered(2))
    assert calls_within_minutes(prices) == []
    assert caplog.text.count("feed_refused") == 1
    prices.app.accept_feed("prices")
    assert len(prices.run()) == 28
    assert prices.state() == "current: 0 new, 0 changed, 28 removed"


def test_file_that_was_refused_by_hand_stays_accepted_until_it_is_run_again(prices):
    deliver(prices, "old", "a,1", hours_old=5)
    deliver(prices, "new", "a,2")
    calls_within_minutes(prices)
    with pytest.raises(ConfigError, match="A later file"):
        prices.feed.run(prices.folder / "prices-old.csv")
    prices.app.accept_feed("prices")
    assert calls_within_minutes(prices) == []
    prices.feed.run(prices.folder / "prices-old.csv")
    calls_within_minutes(prices)
    assert prices.target == {"a": 1}


def test_async_code_runs_accepts_and_watches_a_feed(prices):
    async def use():
        deliver(prices, "a", numbered(30), hours_old=1)
        await prices.feed.arun()
        deliver(prices, "b", numbered(2))
        with pytest.raises(ConfigError, match="may be incomplete"):
            await prices.feed.arun()
        refused = await prices.feed.astatus()
        await prices.app.aaccept_feed("prices")
        await prices.feed.arun()
        return refused.state, [feed.state for feed in await prices.app.afeeds()]

    assert asyncio.run(use()) == ("refused", ["running"])


def test_requested_run_repeats_the_dead_rows(prices):
    prices.down.add("a")
    deliver(prices, "a", "a,1|b,1")
    calls_within_minutes(prices)
    assert "batchq feeds run prices" in prices.feed.status().advice
    prices.down.clear()
    request_run(prices.app.store, find_feed(prices.app.store, "prices"))
    assert prices.run() == ["a"]
    assert prices.state() == "current: 2 new, 0 changed, 0 removed"


def test_dry_run_has_the_options_and_records_nothing(prices):
    with pytest.raises(ConfigError, match="no file matches"):
        prices.feed.run()
    deliver(prices, "a", "a,1")
    assert prices.feed.run(dry_run=True).summary.feed["new"] == 1
    assert prices.state() == "late: no file has come yet"


def test_lock_file_of_a_spreadsheet_is_not_taken(tmp_path):
    prices = Prices(App(), tmp_path)
    feed = declare(prices, files="*.csv")
    prices.write("a,1")
    (tmp_path / "~$prices.csv").write_text("owner")
    with prices.app.testing():
        assert feed.run().summary.feed["new"] == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"files": "prices-export-*.csv"}, "match the same files"),
        ({"name": "with space"}, "may have letters"),
        ({"key": []}, "key must name"),
        ({"restart": True}, "for one import"),
        ({"due": "soon"}, "invalid cron"),
        ({"min_age": "old"}, "min_age"),
        ({"after": "prices"}, "after must be the result of app.feed"),
        ({"pack": True}, "pack cannot be used: save is not a batch handler"),
    ],
)
def test_wrong_declaration_is_refused(tmp_path, options, message):
    prices = Prices(App(), tmp_path)
    declare(prices)
    with pytest.raises(ConfigError, match=message):
        declare(prices, **{"name": "other"} | options)


def test_feed_in_a_subfolder_is_no_overlap(tmp_path):
    prices = Prices(App(), tmp_path)
    declare(prices, files="*.csv")
    declare(prices, "stock", files="stock/*.csv")
    with prices.app.testing():
        assert [feed.name for feed in prices.app.feeds()] == ["prices", "stock"]


def test_feed_whose_download_has_never_worked_is_late(tmp_path):
    prices = Prices(App(), tmp_path)
    declare(prices, files=None, due="0 6 * * *")
    declare(prices, "by-hand", files=None)
    with prices.app.testing():
        assert prices.state() == "late: no file has come yet"


def test_feed_is_no_longer_late_once_its_declaration_has_no_due_time(tmp_path):
    prices = Prices(App(), tmp_path)
    with prices.app.testing() as jobs:
        for due in ("0 6 * * *", None):
            declare(prices, files=None, due=due).run(prices.write("a,1")).wait()
        jobs.advance("3d")
        assert prices.state().startswith("current")


def test_late_feed_asks_for_a_pool_if_none_is_running(prices):
    deliver(prices, "a", "a,1")
    calls_within_minutes(prices)
    prices.jobs.clock.advance(2 * 86_400_000)
    assert prices.feed.status().advice == "start a pool, because none is looking for its files"
    prices.jobs.run_for("4m")
    assert prices.feed.status().advice == "ask for the file, or check its delivery"


def test_feed_that_runs_only_with_a_group_is_not_late_without_one(tmp_path):
    prices = Prices(App(), tmp_path)
    feed = declare(prices, files=None, due="0 6 * * *")
    declare(prices, files=None, due="0 6 * * *", group="south")
    with prices.app.testing() as jobs:
        jobs.run_for("1m")
        feed.run(prices.write("a,1"), group="north").wait()
        jobs.run_for("61m")
        states = {one.title: one.state for one in prices.app.feeds()}
    assert states == {"prices (north)": "current", "prices (south)": "late"}


def test_import_refuses_a_due_time_that_the_declaration_would_replace(tmp_path):
    prices = Prices(App(), tmp_path)
    feed = declare(prices, files=None)
    with prices.app.testing() as prices.jobs:
        with pytest.raises(ConfigError, match=r"Pass due to app\.feed"):
            feed.run(prices.write("a,1"), due="0 6 * * *")
        assert prices.run() == []
