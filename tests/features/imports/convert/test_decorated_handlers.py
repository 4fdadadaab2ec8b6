"""How columns are matched to the parameters of a decorated handler."""

import functools
from contextlib import asynccontextmanager, contextmanager

import pytest

from batchq import App, Middleware


@contextmanager
def atomic():
    yield


@asynccontextmanager
async def async_atomic():
    yield


@pytest.fixture
def load(tmp_path):
    def load(function, text="SKU,In stock\nA-1,4\n", name="stock.csv", middleware=None):
        (tmp_path / name).write_text(text)
        app = App(spool=tmp_path / "spool")
        if middleware:
            app.add_middleware(middleware)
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


def test_only_middleware_that_wraps_calls_gets_the_names_in_the_file(load):
    saved = []

    class Translates(Middleware):
        def call(self, call_next, invocation):
            return call_next(invocation._replace(kwargs={"sku": invocation.kwargs["SKU"]}))

    class Observes(Middleware):
        def around_run(self, invocation):
            return atomic()

    @atomic()
    def save(sku: str):
        saved.append(sku)

    load(save, middleware=Translates())
    load(save, "SKU\nB-2\n", middleware=Observes())
    assert saved == ["A-1", "B-2"]
