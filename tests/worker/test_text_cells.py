"""A worker converts the cells that an import without the app has left as text."""

import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import pytest

from batchq import App, Middleware
from batchq.core.checks.argument_check import as_received
from batchq.core.reporting.status import needs_deployment
from tests.support.logs import reasons


@dataclass
class Address:
    moved: date


def order(sku: str, count: int | None, price: Decimal, paid: bool): ...


@pytest.fixture
def app():
    with App() as app:
        yield app


@pytest.fixture
def import_without_app(app, jobs, tmp_path):
    def run(text, name="rows.csv", **options):
        """The handler is registered only after the import."""
        (tmp_path / name).write_text(text)
        app.import_file(tmp_path / name, "save", state_dir=str(tmp_path), **options)

    return run


def declare(app, **options):
    seen = []

    @app.job(name="save", **options)
    def save(sku: str, count: int | None, price: Decimal, paid: bool):
        seen.append((sku, count, price, paid))

    return seen


HEADER = "sku,count,price,paid\n"


def test_cells_get_their_annotated_types_without_a_warning(app, jobs, import_without_app, caplog):
    import_without_app(f"{HEADER}007,12,1.50,false\n8,,2,yes\n")
    seen = declare(app)
    jobs.run_pending()
    assert repr(seen) == repr([("007", 12, Decimal("1.50"), False), ("8", None, Decimal(2), True)])
    assert reasons(caplog, "wrong_type") == []


@pytest.mark.parametrize("cells", ["1,1.200,true", "1.200,1,true", "1,,true", "1,1,perhaps", '1,"1,200",true'])
def test_doubtful_cell_parks_its_row_and_a_replay_finds_it(app, jobs, import_without_app, cells):
    import_without_app(f"{HEADER}a,{cells}\nb,1,1,true\n")
    seen = declare(app)
    jobs.run_pending()
    [parked] = app.jobs(state="delayed")
    assert ([row[0] for row in seen], needs_deployment(parked)) == (["b"], "bad_arguments")
    with pytest.raises(ValueError, match="kwargs"):
        as_received(app.registry, "save", parked.args, parked.kwargs, parked)


def test_middleware_does_not_keep_the_text(app, jobs, import_without_app):
    class Passing(Middleware):
        def call(self, call_next, invocation):
            return call_next(invocation)

    import_without_app(f"{HEADER}a,1,1,false\n")
    app.add_middleware(Passing())
    seen = declare(app)
    jobs.run_pending()
    assert seen == [("a", 1, Decimal(1), False)]


def test_middleware_gets_the_text_and_may_replace_it(app, jobs, import_without_app):
    class Prices(Middleware):
        def call(self, call_next, invocation):
            cents = int(invocation.kwargs["price"].removesuffix(" ct"))
            return call_next(invocation._replace(kwargs=invocation.kwargs | {"price": Decimal(cents) / 100}))

    import_without_app(f"{HEADER}a,1,150 ct,false\nb,2,200,true\n")
    app.add_middleware(Prices())
    seen = declare(app)
    jobs.run_pending()
    assert seen == [("a", 1, Decimal("1.5"), False), ("b", 2, Decimal(2), True)]


def test_middleware_may_rename_a_column_and_add_an_argument(app, jobs, import_without_app):
    class Renaming(Middleware):
        def call(self, call_next, invocation):
            return call_next(invocation._replace(kwargs={"count": invocation.kwargs["stock"], "tenant": "acme"}))

    import_without_app("stock\n2\n")
    app.add_middleware(Renaming())
    seen = []

    @app.job(name="save")
    def save(count: int, tenant: str):
        seen.append((count, tenant))

    jobs.run_pending()
    assert seen == [(2, "acme")]


def test_advice_for_a_doubtful_point_also_fits_an_envelope(app, jobs, import_without_app):
    import_without_app(f"{HEADER}a,1,1.200,true\n")
    declare(app)
    jobs.run_pending()
    [job] = app.jobs(state="delayed")
    assert "remove it from the value" in job.errors[-1]["error"]


def test_validate_false_keeps_the_text(app, jobs, import_without_app):
    import_without_app(f"{HEADER}a,1,1.200,false\n")
    seen = declare(app, validate=False)
    jobs.run_pending()
    assert seen == [("a", "1", "1.200", "false")]


@pytest.mark.parametrize("pack", [False, True])
def test_every_row_of_a_batch_is_converted(app, jobs, tmp_path, pack):
    seen = []
    rows = [{"sku": "a", "count": count, "price": "1", "paid": True} for count in (1, "2", "many")]
    (tmp_path / "rows.ndjson").write_text("\n".join(map(json.dumps, rows)))

    def save(batch):
        seen.extend(job.kwargs["count"] for job in batch)

    app.job(name="save", batch=10)(save)
    app.import_file(tmp_path / "rows.ndjson", "save", state_dir=str(tmp_path), pack=pack)
    app.registry.clear()
    app.job(name="save", batch=10, signature=order)(save)
    jobs.run_pending()
    assert seen == [1, 2]
    assert [job.kwargs["count"] for job in app.jobs(state="delayed")] == ["many"]


def test_json_values_get_the_types_that_json_lacks(app, jobs, import_without_app):
    import_without_app('{"address": {"moved": "2030-01-31"}, "price": 1.5}', "rows.ndjson")
    seen = []

    @app.job(name="save")
    def save(address: Address, price: Decimal):
        seen.append((address, price))

    jobs.run_pending()
    assert repr(seen) == repr([(Address(date(2030, 1, 31)), Decimal("1.5"))])


def test_json_amount_keeps_the_digit_that_a_float_would_change(app, jobs, tmp_path):
    seen = declare(app)
    (tmp_path / "rows.ndjson").write_text('{"sku": "a", "count": 1, "price": 98765432109876.54, "paid": true}')
    app.import_file(tmp_path / "rows.ndjson", "save", state_dir=str(tmp_path))
    jobs.run_pending()
    assert seen == [("a", 1, Decimal("98765432109876.54"), True)]
