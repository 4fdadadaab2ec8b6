"""A pool takes the newest file of a folder, and never guesses between files that come together."""

import os
import time

import pytest

from batchq import App, ImportRefused
from batchq.features.feeds.actions import find_feed, request_run
from tests.features.feeds.prices import Prices

HOUR, DAY = 3600, 86_400


@pytest.fixture
def prices(tmp_path):
    prices = Prices(App(), tmp_path)
    prices.feed = prices.app.feed("prices", prices.save, key="sku", files=tmp_path / "2020-01-01" / "**" / "*.csv")
    with prices.app.testing() as prices.jobs:
        yield prices


def look(prices, *files):
    """Deliver files, given the name, age in seconds and price of each. Return the feed's state."""
    now = time.time()
    for name, age_s, price in files:
        (prices.folder / "2020-01-01" / name).parent.mkdir(parents=True, exist_ok=True)
        os.utime(prices.write(f"tea,{price}", f"2020-01-01/{name}.csv"), (now - age_s,) * 2)
    prices.jobs.run_for("6m")
    return prices.feed.status().state


#: The files that each look finds. The right one has the price 9.
CLEAR = {
    "dates of an archive": [[("2026-01-03", 3, 1), ("2026-01-05", 2, 9), ("2026-01-04", 1, 2)]],
    "times of an archive": [[("31-12-2025", DAY, 1), ("01-01-2026", 1, 9)]],
    "correction": [[("2026-01-05", 180, 1), ("2026-01-05-corrected", 1, 9)]],
    "equal copies": [[("2026-01-05", 2, 9), ("latest", 1, 9)]],
    "quick succession": [[("b", 2, 1)], [("a", 1, 9)]],
    "late folder": [[("2026-01-05/all", HOUR, 9)], [("2026-01-04/all", 1, 1)]],
    "time after a year": [[("07-Sep-2026-06-15", DAY, 1)], [("08-Sep-2026-06-12", 1, 9)]],
    "date after a number": [[("shop7-2026-01-05", HOUR, 9)], [("shop7-2026-01-04", 1, 1)]],
}


@pytest.mark.parametrize("looks", CLEAR.values(), ids=CLEAR)
def test_newest_file_is_found(prices, looks):
    assert {look(prices, *files) for files in looks} == {"current"}
    assert prices.target == {"tea": 9}


@pytest.mark.parametrize(
    "names",
    [("2026-01-05-part1", "2026-01-05-part2"), ("2026-01-05", "done"), ("02-01-2026", "31-12-2025"), ("b/x", "a/x")],
)
def test_files_that_come_together_are_refused_by_name(prices, names):
    assert look(prices, (names[0], 30, 1), (names[1], 1, 2)) == "refused"
    assert f"{names[0]}.csv came together" in prices.state()
    assert prices.target == {}


def test_run_refuses_them_too_unless_it_gets_a_path(prices):
    look(prices, ("a", 2, 1), ("b", 1, 2))
    with pytest.raises(ImportRefused, match=r"b\.csv and a\.csv came together"):
        prices.feed.run()
    prices.feed.run(prices.folder / "2020-01-01" / "a.csv").wait()
    assert prices.target == {"tea": 1}


def test_remaining_file_is_imported_on_request(prices):
    look(prices, ("a", 2, 1), ("b", 1, 2))
    (prices.folder / "2020-01-01" / "a.csv").unlink()
    request_run(prices.app.store, find_feed(prices.app.store, "prices"))
    assert (look(prices), prices.target) == ("current", {"tea": 2})


def test_after_one_acceptance_a_file_passes_if_it_is_also_the_last_by_name(prices):
    assert look(prices, ("mon-0600", DAY + 1, 1), ("mon-1800", DAY, 2)) == "refused"
    prices.app.accept_feed("prices")
    assert (look(prices), prices.target) == ("current", {"tea": 2})
    assert look(prices, ("tue-0600", HOUR + 1, 3), ("tue-1800", HOUR, 4)) == "current"
    assert look(prices, ("wed-1800", 2, 6), ("wed-0600", 1, 5)) == "refused"
    assert prices.target == {"tea": 4}


def test_correction_does_not_come_together_with_the_files_that_were_refused_before_it(prices):
    assert look(prices, ("a", 4, 1)) == "current"
    for name, age_s in (("b", 3), ("c", 2)):
        os.utime(prices.write("", f"2020-01-01/{name}.csv"), (time.time() - age_s,) * 2)
        assert look(prices) == "refused"
    assert (look(prices, ("d", 1, 9)), prices.target) == ("current", {"tea": 9})


def test_further_part_comes_together_with_one_that_was_never_tried(prices):
    assert look(prices, ("a", 3, 1), ("b", 2, 2)) == "refused"
    assert (look(prices, ("c", 1, 3)), prices.target) == ("refused", {})


def test_parts_with_one_name_size_and_time_stay_refused(prices):
    assert look(prices, ("north/all", 1, 1), ("south/all", 1, 2)) == "refused"
    request_run(prices.app.store, find_feed(prices.app.store, "prices"))
    assert (look(prices), prices.target) == ("refused", {})
