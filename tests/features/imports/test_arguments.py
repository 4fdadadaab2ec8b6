"""The keyword arguments of `App.import_file`."""

from dataclasses import fields
from pathlib import Path
from uuid import UUID

import pytest

from batchq import App
from batchq.features.imports.arguments import ImportArguments
from batchq.features.imports.request import Options


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Yield a function that imports one row with some options, and returns the rows that the handler received."""
    monkeypatch.chdir(tmp_path)
    Path("rows.csv").write_text("name,count\nAda,1\n")
    app, rows = App(), []
    handler = app.job(name="load")(lambda **row: rows.append(row))

    def load(**options):
        app.import_file("rows.csv", handler, **options)
        return rows

    with app.testing(inline=True):
        yield load


def test_every_option_is_typed():
    renamed = {"job", "delay_ms", "patience_ms", "delay", "retry_for"}
    assert ImportArguments.__annotations__.keys() ^ {one.name for one in fields(Options)} == renamed


@pytest.mark.parametrize(
    "options",
    [
        dict.fromkeys(ImportArguments.__annotations__),
        {"name": UUID(int=1), "group": 7, "state_dir": Path("state")},
        {"header": 1, "strict": "yes", "skip_lines": "", "max_pending": 1e6, "delay_ms": 0},
        {"select": {"name": "", "count": ""}, "id_column": "name", "id_prefix": None},
    ],
)
def test_none_and_loosely_typed_values_work(load, options):
    assert load(**options) == [{"name": "Ada", "count": "1"}]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("rename", "name=who"),
        ("types", ["count:int"]),
        ("skip_lines", "0"),
        ("drop", [1]),
        ("select", {"name"}),
        ("id_column", ["name", "count"]),
        ("header", "infer"),
        ("id_prefix", 7),
        ("delimiter", b","),
        ("max_pending", "100"),
        ("on_complete", print),
    ],
)
def test_value_of_the_wrong_type_is_named_and_can_be_corrected(load, name, value):
    with pytest.raises(TypeError, match=f"import_file: {name}: expected .*, found"):
        load(**{"id_column": "name", name: value})
    assert len(load(id_column="name")) == 1


@pytest.mark.parametrize(
    ("name", "advice"),
    [("no_header", "header=False"), ("follow", "wait"), ("only_chnaged", "only_changed"), ("x", "ImportArguments")],
)
def test_unknown_option_leads_to_the_right_one(load, name, advice):
    with pytest.raises(TypeError, match=f"unknown option '{name}'.*{advice}"):
        load(**{name: True})
