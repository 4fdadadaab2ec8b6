"""`restored` repairs a target that has gone back to a backup."""

import pytest

from batchq import ConfigError, ImportRefused
from batchq.features.feeds.actions import find_feed, request_run
from tests.features.feeds.prices import numbered


@pytest.fixture
def feed(prices):
    return prices.app.feed("prices", prices.save, key="sku", on_removed="remove")


def nights(prices, *files):
    for rows in files:
        prices.night(rows)
        prices.jobs.advance("1d")


def test_every_row_runs_and_only_the_removals_since_the_backup(prices, feed):
    nights(prices, "a,1|b,1|c,1|d,1|e,1", "a,1|b,1|c,1|d,1")
    backup = dict(prices.target)
    nights(prices, "a,2|b,1|c,1", "a,2|b,1", "a,2|b,1")
    prices.target = backup
    feed.run(prices.write("a,2|b,1"), restored="3d")
    assert prices.run() == ["-c", "-d", "a", "b"]
    assert prices.target == {"a": 2, "b": 1}
    assert feed.status().state == "current"
    assert prices.night("a,2|b,1") == []


def test_removal_that_was_requeued_after_the_backup_is_repeated(prices, feed):
    prices.night("a,1|b,1")
    prices.down.add("b")
    nights(prices, "a,1")
    backup = dict(prices.target)
    prices.down.clear()
    prices.app.requeue(prices.dead_ids())
    prices.run()
    prices.night("a,1")
    prices.target = backup
    feed.run(prices.write("a,1"), restored="1h")
    assert prices.run() == ["-b", "a"]


@pytest.mark.parametrize("key", ["b", "B"])
def test_record_that_has_returned_in_any_spelling_is_not_removed(prices, feed, key):
    nights(prices, "a,1|b,1", "a,1", "a,1", f"a,1|{key},1")
    feed.run(prices.write(f"a,1|{key},1"), restored="9d")
    assert prices.run() == ["a", key]


def test_restore_lifts_no_refusal_and_waits_for_the_next_good_file(prices, feed):
    nights(prices, numbered(30))
    with pytest.raises(ImportRefused, match="may be incomplete"):
        feed.run(prices.write(numbered(2)), restored="1d")
    assert len(prices.night(numbered(30))) == 30


def test_feed_is_incomplete_until_the_repair_and_the_older_backup_counts(prices):
    nights(prices, "a,1|b,1", "a,1", "a,1")
    for days in (3, 1):
        with pytest.raises(ConfigError, match="restore has been recorded, so import its file"):
            request_run(prices.app.store, find_feed(prices.app.store, "prices"), backup_age_ms=days * 86_400_000)
    assert prices.state() == "incomplete: its target has been restored"
    assert prices.night("a,1") == ["-b", "a"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"restored": "91d"}, "only 90 days"),
        ({"restored": "recently"}, "restored"),
        ({"restored": "1d", "dry_run": True}, "cannot be a dry run"),
    ],
)
def test_impossible_restore_changes_nothing(prices, feed, options, message):
    prices.night("a,1")
    with pytest.raises(ConfigError, match=message):
        feed.run(prices.write("a,1"), **options)
    assert feed.status().state == "current"
