"""Conversion of arguments and results according to their annotations."""

import enum
import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from django.utils.safestring import mark_safe
from pydantic import BaseModel, Field, RootModel, SecretStr

from batchq import App, State
from batchq.core.formats.blobs import NO_BLOBS
from batchq.core.formats.payload import MAX_DEPTH
from batchq.core.formats.tagged import pack_tagged
from batchq.core.handlers.options import JobOptions
from batchq.core.jobs.envelope import parse_envelope
from tests.support.handler_kinds import every_kind, register

DAY = date(2030, 1, 31)
Color = enum.Enum("Color", "RED")
Size = enum.StrEnum("Size", "BIG")


class Order(BaseModel):
    id: int = Field(alias="orderId")
    day: date = DAY
    weight: float = 0.0


class Login(BaseModel):
    password: SecretStr


@dataclass
class Cart:
    orders: list[Order]
    size: Size = Size.BIG


class SpecialCart(Cart):
    pass


class Pair(NamedTuple):
    day: date
    n: int


ORDER = Order(orderId=7)
VALUES = [
    *((type(one), one) for one in (UUID(int=7), DAY, time(1, 2), timedelta(-1, 2, 3), Decimal("1.10"), b"\xff")),
    *((type(one), one) for one in (Color.RED, Path("a/b"), Pair(DAY, 1), ORDER, Cart([ORDER]), (), {1})),
    (datetime, datetime(2030, 1, 1, 0, 0, 0, 1)),
    (datetime | None, datetime(2030, 1, 1, tzinfo=UTC)),
    (tuple[int, tuple[date, ...]], (1, (DAY,))),
    (dict[int, frozenset[UUID]], {1: frozenset({UUID(int=1)})}),
    (list[Login | Order], [ORDER]),
    ("list[Cart]", [Cart([])]),
]


@pytest.fixture
def app():
    app = App("memory:")
    with app.testing(inline=True):
        yield app


def echo(app, annotation, kind="sync", **options):
    seen = []

    def work(value: annotation) -> annotation:
        seen.append(value)
        return value

    return register(app, kind, work, **options), seen


@pytest.mark.parametrize(("annotation", "value"), VALUES)
def test_value_and_result_arrive_as_annotated(app, annotation, value):
    work, seen = echo(app, annotation)
    results = [work.enqueue(value).result(0), app.enqueue("work", kwargs={"value": value}).result(0)]
    assert [repr(one) for one in seen + results] == [repr(value)] * 4


@every_kind
def test_every_kind_of_handler_converts_and_validates(app, kind):
    work, seen = echo(app, Cart, kind, validate=True)
    with app.batch() as batch:
        work.enqueue_many([(Cart([ORDER]),), ({"orders": [{"orderId": "7"}], "size": "big"},)])
    job = work.enqueue(value={"orders": [{"orderId": "secret"}]}).get()
    assert seen == [value for _, value in batch.results(0)] == [Cart([ORDER])] * 2
    assert (job.state, job.reason, job.attempts) == (State.DEAD, "bad_arguments", 1)
    assert job.errors[0]["error"].startswith("kwargs.value.orders[0].orderId: ")
    assert "secret" not in str(job.errors)


@pytest.mark.parametrize(
    ("annotation", "sent", "plain", "validated"),
    [
        (date, "2030-01-31", "2030-01-31", DAY),
        (int, "7", "7", 7),
        (tuple, [1], [1], (1,)),
        (Size, "big", "big", Size.BIG),
        (str, mark_safe("<b>"), "<b>", "<b>"),
        (Sequence[date], (DAY,), [DAY], [DAY]),
    ],
)
@pytest.mark.parametrize("validate", [False, True])
def test_plain_json_is_converted_only_with_validate(app, annotation, sent, plain, validated, validate):
    work, seen = echo(app, annotation, validate=validate)
    expected = validated if validate else plain
    assert work.enqueue(sent).result(0) == expected
    assert [(type(one), one) for one in seen] == [(type(expected), expected)]


def test_pydantic_constraints_are_validated(app):
    work, _ = echo(app, Annotated[int, Field(gt=0)], validate=True)
    assert [work.enqueue(n).status() for n in (0, 1)] == [State.DEAD, State.COMPLETED]


def test_ambiguous_local_time_keeps_its_instant(app):
    times = [datetime(2030, 10, 27, 2, 30, fold=fold, tzinfo=ZoneInfo("Europe/Berlin")) for fold in (0, 1)]
    result = echo(app, list[datetime])[0].enqueue(times).result(0)
    assert [one.isoformat() for one in result] == ["2030-10-27T02:30:00+02:00", "2030-10-27T02:30:00+01:00"]


@pytest.mark.parametrize(
    ("annotation", "value", "path"),
    [
        (Decimal, Decimal("NaN"), ""),
        (Decimal, Decimal("sNaN"), ""),
        (Login, Login(password="x"), ".password"),
        (Cart, SpecialCart([]), ""),
        (date, datetime(2030, 1, 1), ""),
        (str, DAY, ""),
        (Any, DAY, ""),
        (UUID | str, UUID(int=1), ""),
        (dict[str, Any], {"day": DAY}, ".day"),
        (dict, {1: 2}, ""),
        (complex, 1j, ""),
    ],
)
def test_value_that_would_change_is_refused(app, annotation, value, path):
    with pytest.raises((TypeError, ValueError), match=re.escape(f"args[0]{path}: ")):
        echo(app, annotation)[0].enqueue(value)
    assert list(app.jobs()) == []


def test_cyclic_value_is_refused(app):
    cart = Cart([])
    cart.orders.append(cart)
    with pytest.raises(ValueError, match="cyclic"):
        echo(app, Cart)[0].enqueue(cart)


def test_variadic_parameters_are_converted_despite_an_unresolvable_annotation(app):
    @app.job(result=True, limit=1, key=lambda first, day, **ids: day.year)
    def work(first: Missing, *days: date, **ids: UUID):  # noqa: F821
        return [first, days[0].year, ids["user"].int]

    assert work.enqueue(1, DAY, user=UUID(int=2)).result(0) == [1, 2030, 2]
    with pytest.raises(TypeError, match="Cannot resolve the annotation of 'first'"):
        work.enqueue(DAY)


@every_kind
@pytest.mark.parametrize("result", [Decimal(1), ["x" * 70_000]])
def test_handler_runs_once_if_its_result_cannot_be_stored(app, kind, result):
    job = register(app, kind, lambda: result).enqueue().get()
    assert (job.state, job.reason, job.attempts) == (State.DEAD, "bad_result", 1)


@every_kind
def test_unannotated_tuples_in_a_result_become_lists(app, kind):
    handler = register(app, kind, lambda: (1, {"rows": [(2, b"scan")]}))
    assert handler.enqueue().result(0) == [1, {"rows": [[2, b"scan"]]}]


def test_exported_job_keeps_its_types_and_waits_for_an_annotated_handler(app):
    work, seen = echo(app, date)
    app.job(name="old")(lambda value: seen.append(value))
    exported = work.enqueue(DAY).get().as_dict() | {"metadata": {"tenant": 1}}
    for name in "work", "old":
        queue, job = parse_envelope(exported | {"id": name, "job": name}, JobOptions(), now_ms=0, max_payload=999)
        app.producer.send(queue, [job])
    assert seen == [DAY, DAY]
    assert (app.get("old").state, app.get("old").metadata) == (State.DELAYED, {"tenant": 1})


Level = enum.IntEnum("Level", "LOW")


class Plan(TypedDict):
    size: Size


def round_trip(annotation, value):
    """Return what a handler with this annotation receives, and the result that its caller gets."""
    app, seen = App("memory:"), []

    def echo(value):
        seen.append(value)
        return value

    echo.__annotations__ = {"value": annotation, "return": annotation}
    with app.testing(raises=True):
        result = app.job(result=True)(echo).enqueue(value).result()
    return seen[0], result


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Size, Size.BIG),
        (Level | None, Level.LOW),
        (dict[str, list[Level]], {"a": [Level.LOW]}),
        (Annotated[Size, "note"], Size.BIG),
        (Plan, {"size": Size.BIG}),
    ],
)
def test_members_of_int_and_str_enums_keep_their_type(annotation, value):
    assert repr(round_trip(annotation, value)) == repr((value, value))


@pytest.mark.parametrize("annotation", [str, Any, Size | str, "Missing"])
def test_enum_member_that_does_not_match_the_annotation_arrives_as_its_value(annotation):
    assert repr(round_trip(annotation, Size.BIG)) == repr(("big", "big"))


class Patch(BaseModel, frozen=True):
    name: str | None = None
    email: str | None = None
    key: UUID = Field(default_factory=uuid4)
    parent: Patch | None = None


@dataclass
class Patches:
    by_name: dict[str, list[Patch]]


def test_unset_fields_of_pydantic_models_stay_unset():
    sent = Patch(name="x", parent=Patch(email=None))
    alone, _ = round_trip(Patch, sent)
    nested, _ = round_trip(Patches, Patches({"a:b": [Patch(), sent]}))
    in_set, _ = round_trip(frozenset[Patch], frozenset([sent]))
    assert nested.by_name["a:b"][0].model_fields_set == set()
    for patch in alone, nested.by_name["a:b"][1], *in_set:
        assert patch.model_dump(exclude_unset=True) == {"name": "x", "parent": {"email": None}}
        assert patch.key == sent.key


def test_unset_fields_survive_in_a_workflow_step():
    app = App("memory:")

    @app.job
    def update(day: date, patch: Patch):
        return sorted(patch.model_fields_set)

    with app.testing(raises=True):
        with app.workflow() as flow:
            step = flow.add(update, DAY, patch=Patch(name="x"))
        assert step.result() == ["name"]


@pytest.mark.parametrize("wrap", [lambda inner: [inner], lambda inner: {"a": inner}], ids=["list", "dict"])
def test_nesting_of_a_converted_value_is_limited(app, wrap):
    work, seen = echo(app, tuple[date, Any])
    nested = 1
    for _ in range(MAX_DEPTH - 1):
        nested = wrap(nested)
    assert pack_tagged([nested], "value", NO_BLOBS)[1] is False
    with pytest.raises(ValueError, match="nested deeper"):
        work.enqueue((DAY, wrap(nested)))
    assert seen == []


def test_cycle_with_many_branches_is_refused(app):
    cart = Cart([])
    cart.orders += [cart] * 1000
    with pytest.raises(ValueError, match="cyclic"):
        echo(app, Cart)[0].enqueue(cart)


def test_class_in_the_place_of_its_instance_is_refused(app):
    with pytest.raises(TypeError, match=r"args\[0\]: type cannot be converted"):
        echo(app, Cart)[0].enqueue(Cart)


def test_one_unset_field_is_found_among_many_models():
    sent = [Order(orderId=n, day=DAY, weight=1) for n in range(300)]
    sent[170] = Order(orderId=170, day=DAY)
    received, _ = round_trip(Cart, Cart(sent))
    assert [n for n, one in enumerate(received.orders) if "weight" not in one.model_fields_set] == [170]


def test_model_with_a_field_named_keys_or_its_own_iterator_arrives():
    class Keyring(BaseModel):
        keys: list[str]
        owner: str = ""

    class Days(RootModel[list[date]]):
        def __iter__(self):
            return iter(self.root)

    for sent in Keyring(keys=["a"]), Days([DAY]):
        assert round_trip(type(sent), sent)[0] == sent
