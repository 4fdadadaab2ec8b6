"""A feed continues from each recorded version of its key file.

To record the current version, run `python -m tests.compat.test_feed_keys`.
"""

import sqlite3
import tempfile
import warnings
from contextlib import closing
from datetime import date
from decimal import Decimal
from pathlib import Path

import pytest

from batchq import App, Dead
from batchq.features.feeds.actions import find_feed, mark_restored
from batchq.features.feeds.key_file import VERSION

from .snapshot import DATA

HEADER = "day,shop,price\n"
#: The second night leaves a removal, a changed row and a rejected row, and its last row dies.
NIGHTS = [
    "2030-01-01,Zoë,1.50\n2030-01-02,a,1\n2030-01-03,a,1\n2030-01-04,a,1\n2030-01-05,a,1\n",
    "2030-01-01,Zoë,1.50\n2030-01-02,a,2\n2030-01-04,a,x\n2030-01-05,a,1\n2030-01-06,closed,1\n",
]


class Feed:
    def __init__(self, folder):
        self.app, self.path, self.calls = App(), folder / "prices.csv", []

        @self.app.job(name="save")
        def save(day: date, shop: str, price: Decimal):
            self.calls.append(("save", day.day, shop))
            if shop == "closed":
                raise Dead("the shop is closed")

        @self.app.job(name="remove")
        def remove(day: date, shop: str):
            self.calls.append(("remove", day.day, shop))

    def run(self, jobs, *nights):
        """Import these files, and return the path of the key file."""
        for rows in nights:
            self.calls.clear()
            self.path.write_text(HEADER + rows, encoding="utf-8")
            with warnings.catch_warnings(action="ignore"):
                self.app.import_file(self.path, "save", name="prices", key="day,shop", on_removed="remove")
            jobs.run_pending()
        [path] = Path(jobs.state_dir).glob("*.keys")
        return path


def replace_keys(path, recording):
    with closing(sqlite3.connect(path)) as db:
        lanes = db.execute("SELECT lane, number FROM imports").fetchall()
    path.unlink()
    with closing(sqlite3.connect(path)) as db, db:
        db.executescript((DATA / recording).read_text(encoding="utf-8"))
        # The lanes are random, and tie the file to the imports in the store.
        db.executemany("UPDATE imports SET lane = ? WHERE number = ?", lanes)


@pytest.mark.parametrize("version", range(1, VERSION + 1))
def test_next_file_runs_only_what_differs_from_the_recorded_keys(version, tmp_path):
    feed = Feed(tmp_path)
    with feed.app.testing() as jobs:
        replace_keys(feed.run(jobs, *NIGHTS), f"feed-keys-{version}.sql")
        feed.run(jobs, "2030-01-01,Zoë,1.50\n2030-01-02,a,2\n2030-01-03,a,1\n2030-01-06,closed,1\n")
    assert feed.calls == [("remove", 4, "a"), ("remove", 5, "a"), ("save", 3, "a"), ("save", 6, "closed")]


def accept_and_repeat(feed, jobs):
    """Import the nights so that the key file remembers a completed removal and an accepted row."""
    feed.run(jobs, *NIGHTS)
    feed.app.accept_feed("prices")
    return feed.run(jobs, NIGHTS[-1])


@pytest.mark.parametrize("version", range(1, VERSION + 1))
def test_recorded_removal_is_repeated_after_a_restore_and_a_recorded_row_stays_accepted(version, tmp_path):
    feed = Feed(tmp_path)
    with feed.app.testing() as jobs:
        replace_keys(accept_and_repeat(feed, jobs), f"feed-keys-{version}-removed.sql")
        mark_restored(jobs.store, find_feed(jobs.store, "prices"), 1000)
        feed.run(jobs, NIGHTS[-1])
        assert [one.why for one in feed.app.feeds()] == ["1 dead job"]
    assert [call for call in feed.calls if call[0] == "remove"] == [("remove", 3, "a")]


def record():
    """Write the recordings that are missing. The others must stay as their release wrote them."""
    for suffix, run in (("", lambda feed, jobs: feed.run(jobs, *NIGHTS)), ("-removed", accept_and_repeat)):
        recording = DATA / f"feed-keys-{VERSION}{suffix}.sql"
        if recording.exists():
            continue
        with tempfile.TemporaryDirectory() as folder:
            feed = Feed(Path(folder))
            with feed.app.testing() as jobs, closing(sqlite3.connect(run(feed, jobs))) as db:
                lines = [*db.iterdump(), f"PRAGMA user_version = {VERSION};", ""]
        recording.write_text("\n".join(lines), encoding="utf-8")


if __name__ == "__main__":
    record()
