"""`resume` with items that refer to the program's own classes and functions."""

import sys
from types import ModuleType

import pytest

from batchq import ConfigError
from batchq.features.parallel.saved_results import open_saved_results

PROGRAM = """
import functools

class Order:
    def price(self):
        return PRICE

    @classmethod
    def default(cls):
        return PRICE

    class Line:
        def price(self):
            return PRICE

def price():
    return PRICE

@functools.cache
def cached():
    return PRICE

def times(factor):
    return lambda: factor * PRICE
"""


@pytest.fixture
def run(tmp_path, monkeypatch, caplog):
    """Return the results of a run in which each item that is computed gives `price`."""

    def run(price, items="Order()", function="abs", *, keep=False):
        caplog.clear()
        monkeypatch.setitem(sys.modules, "shop", module := ModuleType("shop"))
        exec(f"PRICE = {price}\n{PROGRAM}", vars(module))
        if keep:
            (tmp_path / "function.json").unlink()
        with open_saved_results(tmp_path, eval(function, vars(module))) as saved:
            names = [saved.name_of((item,)) for item in eval(f"[{items}]", vars(module))]
            results = [saved.load(name) if saved.has(name) else price for name in names]
            for name, result in zip(names, results, strict=True):
                saved.writer.save(name, result)
        return results

    return run


@pytest.mark.parametrize("item", ["Order()", "Order.Line()", "Order().price", "Order.default", "price", "cached"])
def test_advice_of_the_error_keeps_the_results(run, item, caplog):
    run(1, item, "price")
    with pytest.raises(ConfigError, match=r"function\.json to keep them\. Some values, .* differ in every run"):
        run(2, item, "price")
    assert run(2, item, "price", keep=True) == [1]
    assert "results are kept" in caplog.text
    assert run(2, item, "price") == [1]
    assert not caplog.records


def test_changed_class_is_named_once_and_gets_new_results(run, caplog):
    items = "Order(), Order(), 7"
    run(1, items)
    assert run(2, items) == [2, 2, 1]
    assert [record.batchq["values"] for record in caplog.records] == ["shop.Order"]
    assert run(3, items, keep=True) == [2, 2, 1]
    assert run(4, items) == [4, 4, 1]


def test_results_are_kept_although_the_next_run_ends_before_their_items(run):
    run(1)
    run(2, "7", keep=True)
    assert run(2) == [1]


def test_closure_never_gets_the_result_of_another_with_its_name(run):
    run(1, "times(1)")
    assert run(2, "times(5)", keep=True) == [2]


@pytest.mark.parametrize(("price", "warned"), [(1, []), (2, ["shop.Order"])])
@pytest.mark.parametrize("contents", [None, "{", '{"shop.Order": 1}'])
def test_folder_without_a_record_of_classes_warns_if_a_result_is_missing(
    run, tmp_path, caplog, contents, price, warned
):
    run(1)
    (record := tmp_path / "batchq-classes.json").unlink()
    if contents:
        record.write_text(contents)
    assert run(price, "Order(), Order()") == [price, price]
    assert [record.batchq["values"] for record in caplog.records] == warned


def test_error_mentions_the_values_that_are_bound_to_the_function(run):
    run(1, "7", "functools.partial(max, PRICE)")
    with pytest.raises(ConfigError, match="a change to the function or a value bound to it"):
        run(2, "7", "functools.partial(max, PRICE)")


def test_undoing_an_edit_does_not_reuse_the_results_of_the_edited_class(run):
    items = "Order(), Order()"
    run(1)
    assert run(2, items, keep=True) == [1, 2]
    assert run(1, items) == [1, 1]
