"""A feed refuses a doubtful file or call before it changes anything."""

import gzip

import pytest

from batchq import BatchqError, ConfigError, ImportRefused
from tests.features.imports.feed.prices import numbered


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
