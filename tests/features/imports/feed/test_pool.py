"""A schedule imports a feed in a real pool."""

import sqlite3
from contextlib import closing

import pytest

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
