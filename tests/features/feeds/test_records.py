"""Which records of a feed run, and which are removed."""

import json
from datetime import date
from decimal import Decimal
from uuid import UUID

import pyarrow.parquet
import pytest

from batchq import ImportRefused
from tests.features.feeds.prices import numbered
from tests.support.workbooks import xls, xlsx

PLAIN = {"key": None, "on_removed": None}


def test_removals_run_before_the_new_and_changed_rows(prices):
    prices.night("a,1|b,1|c,1")
    imported = prices.send("d,1|a,1|b,2")
    assert prices.run() == ["-c", "d", "b"]
    counts = {"new": 1, "changed": 1, "repeated": 0, "removed": 1, "replaced": 0}
    assert imported.summary.feed == imported.progress().feed == counts
    assert (imported.progress().rows, imported.progress().completed) == (3, 3)
    assert prices.night("d,1|a,1|b,2") == []


def test_removed_record_returns_with_its_old_values(prices):
    prices.night("a,1|b,2")
    assert prices.night("a,1") == ["-b"]
    assert prices.night("a,1") == []
    assert prices.night("a,1|b,2") == ["b"]


def test_handler_for_removals_can_be_added_later(prices):
    prices.night("a,1|b,1", on_removed=None)
    assert prices.night("a,1", on_removed=None) == []
    assert prices.night("a,1") == ["-b"]


def write_as(path, rows):
    objects = [{"SKU": sku, "Price": price} for sku, price in rows]
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(objects), path)
    elif path.suffix in (".xlsx", ".xls"):
        write = xlsx if path.suffix == ".xlsx" else xls
        path.write_bytes(write(Prices=[["SKU", "Price"], *map(list, rows)]))
    elif path.suffix == ".json":
        path.write_text(json.dumps({"items": objects}))
    elif path.suffix == ".ndjson":
        path.write_text("".join(json.dumps(one) + "\n" for one in objects))
    else:
        path.write_text("SKU\tPrice\n" + "".join(f"{sku}\t{price}\n" for sku, price in rows))
    return path


@pytest.mark.parametrize(
    "suffix",
    [".tsv", ".json", ".ndjson", *(pytest.param(one, marks=pytest.mark.gate) for one in (".parquet", ".xlsx", ".xls"))],
)
def test_feed_can_change_its_format_and_keeps_a_rejected_record(prices, tmp_path, suffix):
    prices.night("a,1|b,1|c,1|d,1")
    path = tmp_path / f"next{suffix}"
    assert prices.night(write_as(path, [("a", 1), ("b", 2), ("d", 1)]), key="SKU") == ["-c", "b"]
    assert prices.night(write_as(path, [("a", "n/a"), ("b", "2")])) == ["-d"]
    assert prices.target == {"a": 1, "b": 2}


@pytest.mark.parametrize("pack", [False, True])
def test_batch_handler_repeats_only_its_failed_rows(prices, pack):
    prices.down.add("k4")
    prices.night(numbered(8), "save_many", pack=pack)
    prices.down.clear()
    assert prices.night(numbered(7), "save_many", pack=pack) == ["-k7", "k4"]


def test_removal_gets_a_key_of_several_columns_with_its_annotated_types(prices, tmp_path):
    removed, shop = [], UUID(int=10)

    @prices.app.job
    def save_rate(day: date, shop: UUID, number: int, rate: Decimal): ...

    @prices.app.job
    def remove_rate(day: date, shop: UUID, number: int):
        removed.append((day, shop, number))

    path = tmp_path / "rates.csv"
    for rows in (f"31.01.2030,{shop},7,1\n31.01.2030,{shop},8,1\n", f"31.01.2030,{str(shop).upper()},8,1\n"):
        path.write_text(f"Day,Shop,Number,Rate\n{rows}")
        prices.night(path, save_rate, key="Day,Shop,Number", on_removed=remove_rate)
    assert removed == [(date(2030, 1, 31), shop, 7)]


@pytest.mark.parametrize(
    ("suffix", "second"),
    [(".csv", "east,"), (".csv", "east, "), (".ndjson", {"shop": "east"}), (".ndjson", {"shop": "east", "sku": ""})],
)
def test_key_with_an_empty_cell_is_rejected_and_removes_nothing(prices, tmp_path, suffix, second):
    calls = []

    @prices.app.job
    def save_stock(shop: str, sku: str = "any"):
        calls.append(sku)

    @prices.app.job
    def remove_stock(shop: str, sku: str):
        calls.append(f"-{sku}")

    options = {"key": "shop,sku", "on_removed": remove_stock}
    (path := tmp_path / "first.csv").write_text("shop,sku\neast,a\neast,b\n")
    prices.night(path, save_stock, **options)
    text = f"shop,sku\neast,a\n{second}" if suffix == ".csv" else f'{{"shop":"east","sku":"a"}}\n{json.dumps(second)}'
    (path := tmp_path / f"second{suffix}").write_text(f"{text}\n")
    imported = prices.send(path, save_stock, **options)
    prices.run()
    assert calls == ["a", "b"]
    [row] = imported.failed().rows
    assert "`| None`" in row[1]
    assert "1 records are not removed yet" in prices.warnings[0]
    assert "--exclude-rows, which would remove its record too" in prices.warnings[0]


def test_optional_cell_of_a_key_can_be_empty_or_missing(prices, tmp_path):
    calls = []

    @prices.app.job
    def save_size(sku: str, size: str | None = None):
        calls.append((sku, size))

    @prices.app.job
    def remove_size(sku: str, size: str | None):
        calls.append((f"-{sku}", size))

    (first := tmp_path / "sizes.csv").write_text("sku,size\na,\na,XL\nb,\n")
    (second := tmp_path / "sizes.json").write_text('[{"sku": "a", "size": "XL"}, {"sku": "b"}]')
    for path in (first, second):
        prices.night(path, save_size, key="sku,size", on_removed=remove_size)
    assert calls == [("a", None), ("a", "XL"), ("b", None), ("-a", None), ("b", None)]


def test_empty_and_conflicting_keys_are_rejected_and_copies_run_once(prices):
    imported = prices.send("a,1|,2|b,4|b,5|c,6|c,6|d,1|d,x")
    assert prices.run() == ["a", "c"]
    counts = imported.summary.counts
    assert (counts.enqueued, counts.duplicates, counts.earlier, counts.rejected) == (2, 1, 0, 5)
    reasons = [row[1] for row in imported.failed().rows]
    assert reasons[:4] == ["the key (sku) is empty", *["another row has the same key (sku), but other values"] * 3]


@pytest.mark.parametrize("rejected", ["b,n/a", "b,2|b,3"])
def test_rejected_row_is_not_removed(prices, rejected):
    prices.night("a,1|b,1|c,1")
    assert prices.night(f"a,1|{rejected}") == ["-c"]
    assert prices.night("a,1") == ["-b"]


def test_row_that_the_app_rejects_is_reported_every_night(prices):
    prices.night("a,low|b,low", "save_grade")
    for _ in range(2):
        imported = prices.send("a,low|b,medium", "save_grade")
        assert imported.summary.counts.rejected == 1
        assert not any(imported.progress().feed.values())
    assert prices.night("a,low|b,high", "save_grade") == ["b"]


@pytest.mark.parametrize("unknown", [",1", ",x", "b,1,50", 'x,"1|b,1"'])
def test_row_that_may_be_any_record_postpones_the_removals(prices, unknown):
    prices.night("a,1|b,1|c,1")
    assert prices.night(f"a,2|{unknown}") == ["a"]
    assert any("2 records are not removed yet" in text and "line 3" in text for text in prices.warnings)
    assert prices.night("a,2|b,1") == ["-c"]


def test_excluded_row_is_removed(prices):
    prices.night("a,1|b,1")
    assert prices.night("a,1|b,0|,5", exclude_rows=["price=0", "sku="]) == ["-b"]


@pytest.mark.parametrize(
    ("old", "new"), [("1", "001"), ("8.0", "8"), ("1.50", "1.5"), ("Ab", "aB"), ("a b", "ab"), ("\xe9", "e\u0301")]
)
def test_key_that_changes_its_spelling_is_refused_until_it_is_accepted(prices, old, new):
    prices.night(f"{old},1|z,1")
    with pytest.raises(ImportRefused, match="spelling"):
        prices.night(f"{new},1|z,1")
    prices.app.accept_feed("prices", old_keys="remove")
    assert prices.night(f"{new},1|z,1") == [f"-{old}", new]
    assert prices.night(f"{new},1|z,1") == [new]
    assert prices.night(f"{new},1|z,1") == []


def test_similar_numbers_are_different_records(prices):
    prices.night("1.05,1|10,1|z,1")
    assert prices.night("1.5,1|1,1|z,1") == ["-1.05", "-10", "1.5", "1"]


def test_record_is_repeated_after_its_other_spelling_has_been_removed(prices):
    prices.night("Ab,1|ab,1")
    assert prices.night("Ab,1") == ["-ab"]
    assert prices.night("Ab,1") == ["Ab"]
    assert prices.night("Ab,1") == []


def test_restart_runs_every_row_and_still_removes(prices):
    prices.night("a,1|b,1")
    assert prices.night("a,1", restart=True) == ["-b", "a"]


@pytest.mark.parametrize("option", ["group", "metadata", "name"])
def test_other_owners_and_names_are_separate_feeds(prices, option):
    east, west = ({option: {"shop": name} if option == "metadata" else name} for name in ("east", "west"))
    prices.send("a,1|b,1", **east)
    assert sorted(prices.night("c,1", **west)) == ["a", "b", "c"]
    assert prices.night("a,1", **east) == ["-b"]


def test_log_says_when_other_metadata_starts_a_new_feed(prices, caplog):
    for day in (1, 1, 2):
        prices.night("a,1", metadata={"day": day})
    assert caplog.text.count("feed_started") == 2


@pytest.mark.parametrize("restart", [False, True])
def test_dry_run_predicts_the_counts_and_changes_nothing(prices, restart):
    prices.down.add("d")
    prices.night("a,1|b,1|c,1|d,1|e,1")
    prices.down.clear()
    prices.send("a,2|b,1|c,1|d,1|e,1")
    dry = prices.send("a,2|b,2|d,1|e,1|f,1", dry_run=True, restart=restart).summary
    assert len(list(prices.app.jobs(state="pending"))) == 2
    assert dry.first_removals == [{"sku": "c"}]
    assert dry.feed == {"new": 1, "changed": 1, "repeated": 3 if restart else 2, "removed": 1, "replaced": 2}
    real = prices.send("a,2|b,2|d,1|e,1|f,1", restart=restart).summary
    assert (real.feed, real.counts.enqueued) == (dry.feed, dry.counts.enqueued)


def test_only_changed_compares_files_in_a_test(prices):
    prices.night("a,1|b,1", only_changed=True, **PLAIN)
    assert prices.night("a,1|b,2", only_changed=True, **PLAIN) == ["b"]


def test_each_test_has_its_own_records(prices, tmp_path):
    prices.night("a,1|b,1", state_dir=tmp_path / "production")
    assert not (tmp_path / "production").exists()


@pytest.mark.parametrize("handler", [{}, {"handler": "save_many", "pack": True}])
def test_only_changed_counts_the_dead_rows_that_it_leaves_out(prices, handler):
    options = {"only_changed": True, **PLAIN, **handler}
    prices.down.update("abc")
    prices.night("a,1|b,1|c,1|d,1", **options)
    prices.down.clear()
    assert prices.send("a,1|b,1|c,1|d,1", **options).summary.skipped_dead == 3
    for price in (2, 3):
        assert prices.send(f"a,1|b,{price}|d,1", **options).summary.skipped_dead == 1
        assert prices.run() == ["b"]
