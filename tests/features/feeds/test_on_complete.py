"""Work that follows a feed sees its final state, and runs again after a repair."""

import pytest

from batchq import App
from tests.features.feeds.prices import Prices


@pytest.fixture
def prices(tmp_path):
    prices = Prices(App(), tmp_path)
    prices.seen = []

    @prices.app.job
    def revalue(batch):
        prices.seen.append(prices.feed.status().state)

    prices.feed = prices.app.feed("prices", prices.save, key="sku", files=tmp_path / "prices.csv", on_complete=revalue)
    with prices.app.testing() as prices.jobs:
        yield prices


def test_state_is_saved_before_the_batch_closes(prices, monkeypatch):
    def close_and_run(*batch):
        close_batch(*batch)
        prices.jobs.run_pending()

    close_batch = prices.jobs.store.close_batch
    monkeypatch.setattr(prices.jobs.store, "close_batch", close_and_run)
    for _ in range(2):
        prices.feed.run(prices.write("a,1"))
    assert prices.seen == ["current", "current"]


def test_it_runs_again_once_a_requeue_has_completed_every_job(prices):
    prices.down |= {"a", "b"}
    prices.feed.run(prices.write("a,1|b,1|c,1"))
    prices.run()
    for sku in "ab":
        prices.down.remove(sku)
        prices.app.requeue(prices.dead_ids())
        prices.run()
    assert prices.seen == ["incomplete", "current"]


@pytest.mark.filterwarnings("ignore:.*leave out the 1 rejected")
def test_it_runs_again_once_the_rejected_rows_are_accepted(prices):
    prices.write("a,1|b,1|c,x")
    prices.jobs.run_for("6m")
    prices.app.accept_feed("prices")
    prices.run()
    assert prices.seen == ["incomplete", "current"]


def test_other_import_calls_it_only_once(prices):
    prices.down.add("a")
    calls = []
    report = prices.app.job(name="report")(lambda batch: calls.append(batch["dead"]))
    prices.night("a,1", key=None, on_removed=None, on_complete=report)
    prices.down.clear()
    prices.app.requeue(prices.dead_ids())
    assert (prices.run(), calls) == (["a"], [1])
