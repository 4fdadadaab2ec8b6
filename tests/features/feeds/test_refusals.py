"""A feed refuses a doubtful file or call before it changes anything."""

import gzip
import json
from contextlib import nullcontext

import pytest

from batchq import BatchqError, ConfigError, ImportRefused
from tests.features.feeds.prices import numbered


@pytest.mark.parametrize(
    ("before", "after", "max_removed", "is_accepted"),
    [
        (2, 0, None, False),
        (2, 0, "100%", True),
        (20, 10, None, True),
        (20, 9, None, False),
        (200, 180, None, True),
        (200, 179, None, False),
        (20, 5, 15, True),
        (20, 5, "74%", False),
        (20, 19, 0, False),
    ],
)
def test_file_may_lack_only_some_records(prices, before, after, max_removed, is_accepted):
    prices.send(numbered(before))
    if is_accepted:
        assert prices.send(numbered(after), max_removed=max_removed).summary.feed["removed"] == before - after
        return
    with pytest.raises(ImportRefused, match=f"lacks {before - after} of the {before} records"):
        prices.send(numbered(after), max_removed=max_removed)
    assert len(prices.run()) == len(prices.target) == before


def test_file_that_ends_within_a_row_is_refused_until_confirmed(prices):
    prices.night("a,1|b,25|c,1")
    with pytest.raises(ImportRefused, match=r"lacks 1 record and, .* cut off"):
        prices.send(prices.write("a,1|b,2", end=""))
    assert prices.night(prices.write("a,1|b,2", end=""), restart=True) == ["-c", "a", "b"]
    assert prices.night(prices.write("a,1", end="")) == ["-b"]


def test_damaged_or_empty_file_enqueues_nothing(prices, tmp_path):
    prices.night("k0,1|z,1")
    path = tmp_path / "prices.csv.gz"
    whole = gzip.compress(prices.write(numbered(3000, 2)).read_bytes())
    for content in (whole[:-200], b""):
        path.write_bytes(content)
        with pytest.raises(ImportRefused, match="Nothing was enqueued"):
            prices.send(path, max_removed="100%")
    assert prices.run() == []


def test_replaced_file_is_refused_until_it_is_written_again(prices):
    monday = prices.write("a,1|b,1", "monday.csv")
    prices.night(monday)
    prices.night(prices.write("a,1|c,1", "tuesday.csv"))
    with pytest.raises(ImportRefused, match="A later file has replaced"):
        prices.send(monday)
    assert prices.night(prices.write("a,1|b,1", "wednesday.csv")) == ["-c", "b"]


def test_another_key_needs_a_restart_which_removes_nothing(prices):
    prices.night("a,1|b,2")
    with pytest.raises(ImportRefused, match=r"had the key \(sku\)"):
        prices.send("a,1", key="price", on_removed=None)
    assert prices.night("a,1", key="price", on_removed=None, restart=True) == ["a"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"name": None}, "requires --name"),
        ({"key": None}, "requires --key"),
        ({"key": "code"}, "no column 'code'"),
        ({"id_column": "sku"}, "--id"),
        ({"positional": True}, "must have names"),
        ({"max_removed": "many"}, "such as 500"),
        ({"max_removed": -1}, "such as 500"),
        ({"on_removed": "save"}, r"must take the key \(sku\)"),
        ({"on_removed": "remov"}, "did you mean remove"),
        ({"on_removed": "once"}, "unique key or debounce of once"),
        ({"handler": "once"}, "unique key or debounce of once"),
        ({"on_removed": "remove_number"}, "cannot take the key of a removed record"),
    ],
)
def test_wrong_call_leaves_the_waiting_jobs(prices, options, message):
    @prices.app.job(name="once", unique=True)
    def once(sku: str, price: int = 0): ...

    @prices.app.job(name="remove_number")
    def remove_number(sku: int): ...

    prices.send("a,1|b,1")
    with pytest.raises(BatchqError, match=message):
        prices.send("a,2", **options)
    assert prices.run() == ["a", "b"]


def test_key_that_no_json_object_has_is_refused(prices, tmp_path):
    (path := tmp_path / "prices.json").write_text('[{"sku": "a", "price": 1}]')
    with pytest.raises(ImportRefused, match="no column 'code'"):
        prices.send(path, key="code", on_removed=None)


@pytest.mark.parametrize("first", [{}, {"key": None, "on_removed": None}])
def test_table_of_failed_rows_cannot_overwrite_a_feed(prices, tmp_path, first):
    imported = prices.send("a,1|b,x", **first)
    (table := tmp_path / "failed.csv").write_bytes(b"".join(imported.failed().csv()).replace(b",x", b",2"))
    prices.night("a,1|b,3")
    with pytest.raises(ConfigError, match=r"A feed follows its latest file|A later version"):
        prices.send(table, key=None, on_removed=None, name=None)


@pytest.mark.parametrize(("rows", "is_refused"), [("a,1|b,2", True), ("a,1|b,25|c,1", True), ("a,2|b,25", False)])
def test_last_row_without_its_line_break_must_be_unchanged(prices, rows, is_refused):
    prices.night("a,1|b,25")
    if is_refused:
        with pytest.raises(ImportRefused, match="last row may have been cut off"):
            prices.send(prices.write(rows, end=""))
        prices.app.accept_feed("prices")
    assert len(prices.night(prices.write(rows, end=""))) == 1


@pytest.mark.parametrize(("count", "is_refused"), [(10, False), (11, True)])
def test_json_file_must_keep_the_keys_that_all_objects_had(prices, tmp_path, count, is_refused):
    @prices.app.job(name="stock")
    def stock(sku: int, amount: int = 0, note: str = ""): ...

    def send(first, **common):
        objects = [{"sku": 0, **common, **first}, *({"sku": sku, **common} for sku in range(1, count))]
        (path := tmp_path / "stock.json").write_text(json.dumps(objects))
        return prices.send(path, "stock", on_removed=None).summary.feed["changed"]

    send({"note": "only here"}, amount=5)
    assert send({}, amount=5) == 1
    if is_refused:
        with pytest.raises(ImportRefused, match="lacks columns that the last one had: amount"):
            send({})
        prices.app.accept_feed("prices")
    assert send({}) == count


@pytest.mark.parametrize(
    ("header", "lost"), [("m2026_02,m2026_03", ""), ("m2026_02,total", "m2026_01"), ("m2026_03,total", "m2026_02")]
)
def test_new_column_can_replace_one_that_differs_only_in_its_digits(prices, tmp_path, header, lost):
    @prices.app.job(name="forecast")
    def forecast(sku: str, **row): ...

    (path := tmp_path / "forecast.csv").write_text("sku,m2026_01,m2026_02\na,1,2\n")
    prices.send(path, "forecast")
    path.write_text(f"sku,{header}\na,2,3\n")
    with pytest.raises(ImportRefused, match=f"had: {lost}") if lost else nullcontext():
        assert prices.send(path, "forecast").summary.feed["changed"] == 1


def test_file_that_turns_to_utf8_is_refused_until_it_is_accepted(prices):
    def night(key, encoding):
        (path := prices.folder / "prices.csv").write_text(f"sku,price\na,1\n{key},1\n", encoding=encoding)
        return prices.night(path, encoding="cp1252")

    assert night("Zoë", "cp1252") == ["a", "Zoë"]
    with pytest.raises(ImportRefused, match="seems to be UTF-8, whose letters cp1252 would garble"):
        night("Zoë", "utf-8")
    prices.app.accept_feed("prices")
    assert night("Zoë", "utf-8") == ["-Zoë", "ZoÃ«"]
    # A file of ASCII shows nothing about the sender's encoding.
    night("b", "utf-8")
    assert night("Zoë", "utf-8") == ["-b", "ZoÃ«"]


def test_refusal_for_missing_records_names_a_row_without_a_key(prices):
    prices.night(numbered(100))
    with pytest.raises(ImportRefused, match=r"lacks 20 .* starting with line 82: its key is empty"):
        prices.send(numbered(80) + "|,1" * 20)
