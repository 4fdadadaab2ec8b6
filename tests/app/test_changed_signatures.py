"""A deployment changes a handler's parameters or their classes while its jobs wait, on every store."""

import asyncio
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from enum import IntEnum
from typing import TypedDict

import msgspec
import pydantic
import pytest

from batchq import App, ConfigError, ResultCode, State, current_job
from batchq.core.reporting.status import needs_deployment
from batchq.core.util.json import orjson
from batchq.core.values.arguments import ArgumentTypes


@pytest.fixture
def app():
    with App() as app:
        yield app


def deploy(app, function, annotation=None, **options):
    app.registry.clear()
    if annotation is not None:
        function.__annotations__ = {"value": annotation}
    return app.job(name="charge", result=True, **options)(function)


def why_parked(app, jobs, ref):
    jobs.run_pending()
    job = app.get(ref.id)
    assert (needs_deployment(app.get(ref.id)), job.attempt) == ("bad_arguments", 0)
    return job.errors[0]["error"]


@pytest.mark.parametrize(
    ("new", "text"),
    [
        (lambda invoice, discount=0, fee=0, note="": 0, "args[1] was sent as 'fee', but would arrive as 'discount'"),
        (lambda fee, invoice, note="": 0, "args[0] was sent as 'invoice', but would arrive as 'fee'"),
        (lambda invoice, note="": 0, "args[1] was sent as 'fee', but would arrive as 'note'"),
        (lambda invoice, discount=0, *, fee=0: 0, "args[1] was sent as 'fee', but would arrive as 'discount'"),
    ],
)
def test_value_that_would_reach_another_parameter_waits_for_the_old_order(app, jobs, new, text):
    def old(invoice, fee=0, note=""):
        return fee

    # Workers take a shorter path for the later jobs of a claim.
    refs = [deploy(app, old).enqueue(7, 5) for _ in range(3)]
    deploy(app, new)
    for ref in refs:
        assert f"{text}. Keep the old order" in why_parked(app, jobs, ref)
    deploy(app, old)
    jobs.run_for(120)
    assert [ref.result(0) for ref in refs] == [5] * 3


@pytest.mark.parametrize(
    "new",
    [
        lambda invoice_id, amount: [invoice_id, amount],
        lambda invoice, fee, discount=0: [invoice, fee],
        lambda invoice, fee, discount=0, note="": [invoice, fee],
        lambda invoice, *rest: [invoice, *rest],
        lambda *args: [*args],
    ],
)
def test_renamed_and_appended_parameters_are_harmless(app, jobs, new):
    ref = deploy(app, lambda invoice, fee=0, note="": None).enqueue(7, 5)
    deploy(app, new)
    jobs.run_pending()
    assert (ref.result(0), ref.get().args) == ([7, 5], [7, 5])


def test_keywords_follow_their_names(app, jobs):
    ref = deploy(app, lambda invoice, fee=0: None).enqueue(7, fee=5)
    deploy(app, lambda invoice, discount=0, fee=0: [discount, fee])
    jobs.run_pending()
    assert ref.result(0) == [0, 5]


def test_every_way_to_enqueue_records_the_order(app, jobs):
    handler = deploy(app, lambda invoice, fee=0: None)
    handler.enqueue_many([(1, 5), handler.bind(2, 5)])
    asyncio.run(handler.aenqueue(3, 5))
    app.enqueue("charge", [4, 5])
    with app.workflow("bill") as flow:
        flow.add(handler, 5, 5)
    app.save_schedule(handler, name="monthly", every="1h", args=[6, 5])
    app.run_schedule("monthly")
    ran = []
    deploy(app, lambda invoice, discount=0, fee=0: ran.append(invoice))
    jobs.run_pending()
    assert (ran, sorted(job.args[0] for job in app.jobs(state="delayed"))) == ([], [1, 2, 3, 4, 5, 6])


def test_continued_job_records_the_order_of_its_new_arguments(app, jobs):
    def old(invoice, fee=0):
        if not fee:
            current_job().continue_as_new(invoice, 5)
        current_job().sleep("wait", 60)

    ref = deploy(app, old).enqueue(invoice=7)
    jobs.run_pending()
    deploy(app, lambda invoice, discount=0, fee=0: None)
    jobs.advance(61)
    assert "was sent as 'fee'" in why_parked(app, jobs, ref)


def test_exported_job_keeps_its_order(app, jobs, tmp_path):
    ref = deploy(app, lambda invoice, fee=0: None).enqueue(7, 5)
    (tmp_path / "jobs.ndjson").write_bytes(orjson.dumps(ref.get().as_dict() | {"id": "copy"}))
    deploy(app, lambda invoice, discount=0, fee=0: None)
    app.import_file(tmp_path / "jobs.ndjson", None, envelope=True, state_dir=str(tmp_path))
    assert "was sent as 'fee'" in why_parked(app, jobs, app.ref("copy"))


def test_dead_job_is_requeued_with_arguments_for_the_new_order(app, jobs):
    ref = deploy(app, lambda invoice, fee=0: None).enqueue(7, 5)
    deploy(app, lambda invoice, discount=0, fee=0, note="": [discount, fee], validate=True)
    jobs.run_pending()
    assert (ref.get().state, ref.get().reason) == (State.DEAD, "bad_arguments")
    with pytest.raises(ConfigError, match="was sent as 'fee'"):
        app.requeue(ref.id, kwargs={"note": "again"})
    assert app.requeue(ref.id, args=[7, 0, 5]) is ResultCode.OK
    jobs.run_pending()
    assert ref.result(0) == [0, 5]


def terms_class(kind, field):
    if kind == "dataclass":
        return make_dataclass("Terms", [("fee", Decimal), (field, int, 0)])
    if kind == "struct":
        return msgspec.defstruct("Terms", [("fee", Decimal), (field, int, 0)])
    if kind == "typed dict":
        return TypedDict("Terms", {"fee": Decimal, field: int}, total=False)
    return pydantic.create_model("Terms", fee=(Decimal, ...), **{field: (int, 0)})


@pytest.mark.parametrize("kind", ["dataclass", "struct", "typed dict", "model"])
def test_value_that_would_lose_a_field_is_parked(app, jobs, kind):
    old = terms_class(kind, "discount")
    ref = deploy(app, lambda value: None, dict[str, list[old]]).enqueue({"a": [old(fee=Decimal(1), discount=30)]})
    deploy(app, lambda value: None, dict[str, list[terms_class(kind, "rebate")]])
    assert why_parked(app, jobs, ref).startswith("args[0].a[0].discount was sent, but its class lacks that field. Keep")


@dataclass
class Terms:
    discount: int


class Grown(pydantic.BaseModel):
    rebate: int = pydantic.Field(validation_alias="discount")
    days: int = 30


class Migrated(pydantic.BaseModel):
    rebate: int = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"rebate": data["discount"]}


@pytest.mark.parametrize("new", [Grown, Migrated])
def test_alias_or_validator_may_take_a_field(app, jobs, new):
    ref = deploy(app, lambda value: None, Terms).enqueue(Terms(30))
    deploy(app, lambda value: value.rebate, new)
    jobs.run_pending()
    assert ref.result(0) == 30


@dataclass
class Order:
    discount: int
    cents: int


def test_step_of_a_workflow_may_take_fewer_fields_than_the_result_has(app, jobs):
    @app.job
    def create() -> Order:
        return Order(30, 100)

    @app.job(durable=True)
    def apply(terms: Terms):
        current_job().sleep("cool off", 60)
        return terms.discount

    with app.workflow("order") as flow:
        step = flow.add(apply, flow.add(create))
    jobs.run_pending()
    jobs.replay(jobs.snapshot(step.id))
    jobs.run_for(120)
    assert step.result(0) == 30


def test_renumbered_enum_in_a_key_is_refused():
    def types_of(plan):
        def bill(prices: dict[plan, int]): ...

        return ArgumentTypes(bill)

    old, new = IntEnum("Plan", "FREE PRO"), IntEnum("Plan", "FREE TRIAL PRO")
    row = orjson.loads(b"{" + types_of(old).pack([{old.PRO: 5}], {})[1:])
    with pytest.raises(ValueError, match="now means TRIAL"):
        types_of(new).convert(row["args"], {}, row["typed"], validate=False)
