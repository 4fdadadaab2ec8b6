"""A schedule imports a feed in a real pool."""

import sqlite3
from contextlib import closing

import pytest

from batchq.features.feeds.actions import accept_feed
from batchq.features.feeds.record import read_records
from batchq.features.feeds.status import list_feeds
from batchq.features.schedules.queries import get_schedules

APP = """
import os, sqlite3

def execute(statement, *values):
    with sqlite3.connect("target.db", timeout=30) as database:
        database.execute("PRAGMA synchronous = OFF")
        database.execute(statement, values)
    database.close()

@app.job(max_attempts=1)
def save(sku: str, price: int):
    if os.path.exists("down"):
        raise ConnectionError("the database is down")
    execute("REPLACE INTO prices VALUES (?, ?)", sku, price)

@app.job
def remove(sku: str):
    execute("DELETE FROM prices WHERE sku = ?", sku)

@app.job(max_attempts=1)
def import_prices():
    app.import_file("prices.csv", save, name="prices", key="sku", on_removed=remove)

app.schedule(import_prices, every="1s")
"""


@pytest.fixture
def target(rig):
    with closing(sqlite3.connect(rig.folder / "target.db", timeout=30)) as database:
        database.execute("CREATE TABLE prices (sku PRIMARY KEY, price)")
        yield lambda: dict(database.execute("SELECT * FROM prices"))


def test_scheduled_feed_catches_up_after_an_outage(rig, target):
    def export(prices):
        (draft := rig.folder / "draft").write_text("sku,price\n" + "".join(f"{k},{v}\n" for k, v in prices.items()))
        draft.replace(rig.folder / "prices.csv")

    rig.app(APP)
    export(first := {"tea": 1, "jam": 1, "rye": 1})
    rig.start()
    rig.until(lambda: target() == first, "the first file is loaded")
    (rig.folder / "down").touch()
    export(second := {"tea": 2, "jam": 1})
    rig.until(lambda: rig.stats().totals["dead"], "the changed row dies")
    (rig.folder / "down").unlink()
    rig.until(lambda: target() == second, "the target equals the second file")


DECLARED = (
    APP.partition("@app.job(max_attempts=1)\ndef import_prices")[0]
    + """
@app.job
def slow(sku: str, price: int):
    hold()
    save(sku, price)

app.feed("prices", slow, key="sku", on_removed=remove, files="prices-*.csv", every=0.1, min_age=0.05, max_pending=100)
"""
)


@pytest.mark.parametrize("rig", ["spool"], indirect=True)
@pytest.mark.parametrize("framework", ["plain", "django"])
def test_one_worker_follows_a_folder_and_logs_no_overlap(rig, target, framework):
    def deliver(name, count):
        (draft := rig.folder / "draft").write_text("sku,price\n" + "".join(f"k{n},1\n" for n in range(count)))
        draft.replace(rig.folder / name)

    def has_state(state):
        return [one.state for one in list_feeds(rig.store)] == [state]

    if framework == "django":
        rig.use_django()
    rig.app(DECLARED)
    deliver("prices-1.csv", 30)
    pool = rig.start()
    rig.until(lambda: any(one.overlapped for one in get_schedules(rig.store, "feed:prices")), "a tick is skipped")
    rig.release()
    rig.until(lambda: has_state("current"), "the first file is applied")
    deliver("prices-2.csv", 2)
    rig.until(lambda: has_state("refused") and read_records(rig.store)[0].taken.endswith("2.csv"), "it is refused")
    assert len(target()) == 30
    accept_feed(rig.store, "prices", None)
    rig.until(lambda: has_state("current"), "the second file is applied")
    assert target() == {"k0": 1, "k1": 1}
    assert "feed_refused" in pool.log()
    assert "tick_overlapped" not in pool.log()


@pytest.mark.parametrize("rig", ["spool"], indirect=True)
def test_pool_lists_a_feed_that_only_a_download_would_import(rig):
    rig.app(DECLARED.partition("app.feed(")[0] + 'app.feed("prices", save, key="sku", due="0 6 * * *")')
    rig.start()
    [feed] = rig.until(lambda: list_feeds(rig.store), "the feed is listed")
    assert (feed.state, feed.why) == ("late", "no file has come yet")
