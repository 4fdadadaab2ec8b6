"""A feed replaces the unfinished jobs of its last import, and repeats the rows that may not have completed."""

from contextlib import suppress

import pytest

from batchq import ImportStopped
from tests.features.feeds.prices import numbered
from tests.support.imports import interrupt, on


def test_dead_row_runs_again_and_cannot_overwrite_a_later_value(prices):
    prices.down.update("ab")
    first = prices.send("a,1|b,1|c,1")
    prices.run()
    prices.down.clear()
    second = prices.send("a,1|b,2|c,1")
    assert prices.dead_ids() == []
    assert prices.run() == ["a", "b"]
    assert second.progress().feed == {"new": 0, "changed": 1, "repeated": 1, "removed": 0, "replaced": 2}
    old = first.progress()
    assert (old.state, old.completed, old.dead, old.replaced) == ("replaced", 1, 0, 2)


def test_dead_removal_is_listed_and_runs_again_unless_its_key_has_returned(prices):
    prices.night("a,1|b,1|c,1")
    prices.down.update("bc")
    imported = prices.send("a,1")
    prices.run()
    assert sorted(row[3] for row in imported.failed().rows) == ["b", "c"]
    prices.down.clear()
    assert prices.night("a,1|c,1") == ["-b", "c"]


@pytest.mark.parametrize(
    "options",
    [{}, {"delay": 5}, {"sequence": "all"}, {"group": "east"}, {"handler": "save_many", "pack": True}],
    ids=str,
)
def test_waiting_jobs_are_replaced(prices, options):
    prices.send("a,1|b,1|c,1", **options)
    prices.send("a,1|b,2", **options)
    prices.jobs.run_for(10)
    assert sorted(prices.calls) == ["-c", "a", "b"]
    assert prices.target == {"a": 1, "b": 2}


def test_jobs_that_wait_for_a_limit_are_replaced(prices):
    seen = []

    @prices.app.job(rate="1/m")
    def slow(sku: str, price: int):
        seen.append((sku, price))

    prices.night("a,1|b,1|c,1", slow)
    prices.send("a,1|b,2|c,1", slow)
    prices.jobs.run_for(600)
    assert sorted(seen) == [("a", 1), ("b", 2), ("c", 1)]


def test_jobs_in_the_former_queue_are_replaced(prices):
    prices.send("a,1", queue="former")
    prices.send("a,2")
    assert [(job.queue, job.kwargs["price"]) for job in prices.app.jobs(state="pending")] == [("default", 2)]


def test_same_file_joins_the_import_that_is_under_way(prices):
    first = prices.send("a,1|b,1")
    assert prices.send("a,1|b,1").id == first.id
    assert prices.run() == ["a", "b"]


@pytest.mark.parametrize("days", [0, 9])
@pytest.mark.parametrize("loss", ["cancel", "purge"])
def test_row_runs_again_after_its_job_was_deleted(prices, loss, days):
    prices.night("a,1|b,1")
    prices.down.add("b")
    imported = prices.send("a,1|b,2")
    if loss == "cancel":
        imported.cancel()
    else:
        prices.run()
        prices.app.purge(state="dead")
    prices.down.clear()
    prices.jobs.advance(f"{days}d")
    assert prices.night("a,1|b,2") == ["b"]


def test_monthly_feed_repeats_no_row(prices):
    prices.night("a,1|b,1")
    prices.jobs.advance("31d")
    assert prices.night("a,1|b,2") == ["b"]


def test_removal_survives_the_expiry_of_everything_in_the_store(prices):
    prices.night("a,1|b,1")
    prices.jobs.advance("100d")
    assert prices.night("a,1") == ["-b", "a"]


def test_interrupted_import_is_continued_without_repeating_a_completed_row(prices):
    rows = "bad,medium|" + numbered(600, "low")
    with on("sending", lambda: list(prices.app.jobs()) and interrupt(), once=False), suppress(KeyboardInterrupt):
        prices.send(rows, "save_grade")
    before = prices.run()
    imported = prices.send(rows, "save_grade")
    assert 0 < len(before) < 600
    assert before + prices.run() == [f"k{number}" for number in range(600)]
    assert imported.summary.counts.rejected == 1


@pytest.mark.parametrize("restart", [False, True])
def test_interrupted_import_does_not_report_its_part_of_the_file_as_complete(prices, restart):
    sizes = []

    @prices.app.job
    def publish(batch):
        sizes.append(len(prices.target))

    with on("sending", lambda: list(prices.app.jobs()) and interrupt(), once=False), suppress(KeyboardInterrupt):
        prices.send(numbered(600), on_complete="publish")
    prices.run()
    for _ in range(2):
        prices.night(numbered(600), on_complete="publish", restart=restart)
    assert sizes == [600, 600]


def test_rows_after_a_strict_stop_run_the_next_time(prices):
    with pytest.raises(ImportStopped):
        prices.send("a,1|b,x|c,1", strict=True)
    prices.run()
    prices.night("a,1|b,1|c,1")
    assert prices.target == {"a": 1, "b": 1, "c": 1}


def test_adopting_a_key_replaces_the_jobs_of_all_plain_imports(prices):
    plain = {"only_changed": True, "key": None, "on_removed": None}
    prices.down.add("a")
    prices.night("a,1|b,1|c,1", **plain)
    prices.send("a,1|b,2|c,1", **plain)
    prices.down.clear()
    assert prices.night("a,3|b,3|c,1") == ["a", "b", "c"]
    assert prices.dead_ids() == []
