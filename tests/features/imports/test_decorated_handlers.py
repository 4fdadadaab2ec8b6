"""How columns are matched to the parameters of a decorated handler."""

import functools
from contextlib import asynccontextmanager, contextmanager

import pytest

from batchq import App


@contextmanager
def atomic():
    yield


@asynccontextmanager
async def async_atomic():
    yield


@pytest.fixture
def load(tmp_path):
    def load(function, text="SKU,In stock\nA-1,4\n", name="stock.csv"):
        (tmp_path / name).write_text(text)
        app = App(spool=tmp_path / "spool")
        handler = app.job(function)
        with app.testing(raises=True) as jobs:
            app.import_file(tmp_path / name, handler, types="handler")
            jobs.run_pending()

    return load


def test_columns_match_through_context_managers(load):
    saved = []

    @atomic()
    @atomic()
    def save(sku: str, in_stock: int):
        saved.append((sku, in_stock))

    @async_atomic()
    async def asave(sku: str, in_stock: int, **others):
        saved.append((sku, in_stock))

    load(save)
    load(asave)
    load(save, '{"SKU": "A-1", "In stock": 4}\n', "stock.ndjson")
    assert saved == [("A-1", 4)] * 3


def test_columns_that_the_function_accepts_keep_their_names(load):
    saved = []

    @atomic()
    def save(sku: str = "", **others):
        saved.extend(others)

    load(save)
    assert saved == ["SKU", "In stock"]


def test_another_decorator_gets_the_names_in_the_file(load):
    saved = []

    def save(sku: str):
        saved.append(sku)

    @atomic()
    @functools.wraps(save)
    def wrapper(**row):
        save(row["SKU"])

    load(wrapper)
    assert saved == ["A-1"]
