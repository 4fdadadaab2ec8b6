"""The state of a feed follows its attempts, its jobs and the time."""

import sqlite3
from contextlib import closing
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest

from batchq import ConfigError, ImportRefused, ImportStopped, StoreFull, UnknownHandler
from batchq.features.feeds.reading import FeedRows
from batchq.features.feeds.record import MAX_FILES, read_files, read_records
from tests.features.feeds.prices import numbered


def test_feed_runs_until_its_jobs_have_completed(prices):
    prices.night("a,1|b,1")
    imported = prices.send("a,2|c,1")
    assert prices.state() == "running: 3 jobs waiting"
    prices.run()
    assert prices.state() == "current: 1 new, 1 changed, 1 removed"
    [feed] = prices.app.feeds()
    assert (feed.name, feed.job, feed.file, feed.import_id) == ("prices", "save", "prices.csv", imported.id)
    prices.jobs.advance("40d")
    assert prices.state() == "current: 1 new, 1 changed, 1 removed"


def test_dead_removal_counts_until_it_is_requeued(prices):
    prices.night("a,1|b,1")
    prices.down.add("b")
    prices.night("a,1")
    assert prices.state() == "incomplete: 1 dead job"
    prices.jobs.advance("2d")
    prices.down.clear()
    prices.app.requeue(prices.dead_ids())
    prices.run()
    prices.jobs.advance("40d")
    assert prices.state() == "current: 0 new, 0 changed, 1 removed"


@pytest.mark.parametrize("kind", ["dead", "cancelled"])
def test_failure_outlasts_the_counts_of_its_import(prices, kind):
    prices.down.add("a")
    imported = prices.send("a,1")
    if kind == "cancelled":
        imported.cancel()
    prices.run()
    prices.app.purge(state="dead")
    prices.jobs.advance("40d")
    assert prices.app.get_import(imported.id) is None
    assert prices.state() == f"incomplete: 1 {kind} job"
    prices.down.clear()
    prices.night("a,1")
    assert prices.state().startswith("current")


def test_rejected_rows_can_be_accepted_but_no_further_ones(prices):
    prices.night("a,x|b,1|c,1|d,1")
    assert prices.state() == "incomplete: 1 rejected row"
    prices.app.accept_feed("prices")
    prices.night("a,x|b,2|c,1|d,1")
    assert prices.state() == "current: 0 new, 1 changed, 0 removed, 1 rejected"
    prices.night("a,x|b,x|c,1|d,1")
    assert prices.state() == "incomplete: 2 rejected rows"
    prices.night("a,1|b,1|c,1|d,1")
    with pytest.raises(ConfigError, match="nothing that can be accepted"):
        prices.app.accept_feed("prices")
    prices.night("a,x|b,1|c,1|d,1")
    assert prices.state() == "incomplete: 1 rejected row"


def test_postponed_removals_cannot_be_accepted(prices):
    prices.night("a,1|b,1|c,1")
    prices.night("a,1|b,1|,1")
    prices.app.accept_feed("prices")
    assert prices.state() == "incomplete: removals are postponed for 1 record"


def test_file_counts_for_the_nearest_due_time(prices):
    """The clock starts on a Thursday at 00:00 UTC, which is 01:00 in Berlin."""
    prices.night("a,1", due="0 6 * * MON-FRI", timezone=ZoneInfo("Europe/Berlin"))
    prices.jobs.advance("28h")
    assert prices.state().startswith("current")
    prices.jobs.advance("3h")
    assert prices.state() == "late: a file was due 2h ago"
    prices.night(prices.folder / "prices.csv")
    assert prices.state().startswith("late"), "The same delivery is no new file."
    prices.night(prices.write("a,1", "friday.csv"))
    prices.jobs.advance("69h")
    assert prices.state().startswith("current")
    prices.jobs.advance("2h")
    assert prices.state() == "late: a file was due 1h ago"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"due": "daily"}, "--due: invalid cron"),
        ({"due": 6}, "--due: expected"),
        ({"due": "0 6 * * *", "timezone": "Mars"}, "unknown time zone"),
        ({"timezone": "UTC"}, "requires --due"),
        ({"due": "0 6 * * *", "key": None, "on_removed": None}, "requires --key"),
    ],
)
def test_wrong_due_time_is_refused(prices, options, message):
    with pytest.raises(ConfigError, match=message):
        prices.send("a,1", **options)


def test_wrong_call_and_stopped_import_are_recorded(prices):
    prices.night("a,1")
    with pytest.raises(UnknownHandler):
        prices.send("a,1", on_removed="renamed")
    assert prices.state().startswith("refused")
    with pytest.raises(ImportStopped):
        prices.send("a,2|b,x", strict=True)
    assert prices.state() == "incomplete: its import has stopped"
    prices.night("a,1")
    with patch.object(FeedRows, "read", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        prices.send("a,3")
    assert prices.state() == "incomplete: its import has stopped"


def test_counts_of_the_last_files_are_kept_and_a_repetition_adds_none(prices):
    for price in range(MAX_FILES + 1):
        prices.night(path := prices.write(numbered(3, price), f"{price}.csv"))
    prices.night(path)
    with pytest.raises(ImportRefused):
        prices.send("")
    [files] = read_files(prices.app.store, read_records(prices.app.store))
    counts = [(one["file"], one["new"], one["changed"]) for one in files]
    assert counts == [*((f"{number}.csv", 0, 3) for number in range(2, MAX_FILES + 1)), ("prices.csv", 0, 0)]
    assert files[-1]["is_refused"]


def test_import_begins_in_a_store_that_its_earlier_jobs_have_filled(prices):
    store = prices.app.store

    def check_room():
        if [job.kwargs["price"] for job in prices.app.jobs(state="pending")] == [1]:
            raise StoreFull("no room")

    prices.send("a,1")
    with patch.object(store._database, "check_room", check_room):
        prices.night("a,2")
    assert (prices.target, prices.state()) == ({"a": 2}, "current: 0 new, 1 changed, 0 removed")


def test_job_that_a_failover_brings_back_is_deleted_again(prices):
    store = prices.app.store
    begin = store.begin

    def fail_over_and_begin(*args):
        replica.backup(store._database._db)
        return begin(*args)

    prices.send("a,1", delay="1h")
    with closing(sqlite3.connect(":memory:")) as replica, patch.object(store, "begin", fail_over_and_begin):
        store._database._db.backup(replica)
        prices.send("a,2")
    prices.jobs.run_for("2h")
    assert (prices.target, prices.state()) == ({"a": 2}, "current: 0 new, 1 changed, 0 removed")


def test_accepted_row_does_not_stand_for_one_with_another_key(prices):
    prices.night("a,1|b,1|c,x")
    prices.app.accept_feed("prices")
    prices.night("a,2|b,1|c,y")
    assert prices.state() == "current: 0 new, 1 changed, 0 removed, 1 rejected"
    for _ in range(2):
        prices.night("a,2|b,x|c,1")
        assert prices.state() == "incomplete: 1 rejected row"


def test_records_that_no_handler_removes_are_counted_as_kept(prices):
    for rows in ("a,1|b,1|c,1", "a,1|b,1", "a,1"):
        prices.night(rows, on_removed=None)
    assert prices.state() == "current: 0 new, 0 changed, 0 removed, 2 kept"


@pytest.mark.parametrize("cell", ["4.00638E+12", '"4,00638E+12"', "4.00639E+12"])
def test_rounded_key_holds_back_only_the_removals_that_round_to_it(prices, cell):
    prices.night(f"{numbered(20)}|4006381333931,1|5006381333931,1|NaN,1|1E999999999,1")
    assert prices.night(f"{numbered(19)}|{cell},1") == ["-1E999999999", "-5006381333931", "-NaN", "-k19"]
    assert prices.state() == "incomplete: 1 rejected row, removals are postponed for 1 record"


def test_other_state_folder_cannot_be_accepted_and_needs_the_previous_file(prices, tmp_path):
    previous = prices.write("a,1|b,1", "previous.csv")
    prices.night(previous)
    prices.jobs.state_dir = str(tmp_path / "other")
    with pytest.raises(ImportRefused, match="import the previous file"):
        prices.send("a,1")
    with pytest.raises(ConfigError, match="nothing that can be accepted"):
        prices.app.accept_feed("prices")
    prices.night(previous, restart=True)
    assert prices.night("a,1") == ["-b"]


def test_advice_after_a_rename_is_the_previous_file(prices):
    prices.night("a,1|b,1")
    with pytest.raises(ImportRefused):
        prices.send("a,1", "save_many")
    [advice] = [feed.advice for feed in prices.app.feeds() if feed.state == "refused"]
    assert advice.startswith("import the previous file and then this one")
