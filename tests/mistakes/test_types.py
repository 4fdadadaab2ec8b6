"""Arguments that are not of their annotated types, and annotations that validation cannot use."""

import enum
import functools
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Annotated, Any, Literal, NewType, Protocol, TypedDict, TypeVar
from uuid import UUID

import pytest

from batchq import App, Middleware
from batchq.core.checks.app_checks import handler_mistakes
from tests.support.dependencies import require
from tests.support.logs import reasons


class Mode(enum.StrEnum):
    PREVIEW = "preview"


class Event(TypedDict):
    id: int


class Sized(Protocol):
    def __len__(self): ...


@dataclass
class Line:
    n: int


class Order: ...


def declare(annotation, **options):
    app, seen = App(), []

    def order(value):
        seen.append(value)

    order.__annotations__ = {"value": annotation}
    return app, app.job(**options)(order), seen


def received(annotation, *values, **options):
    app, handler, seen = declare(annotation, **options)
    with app.testing() as jobs:
        handler.enqueue_many((value,) for value in values)
        jobs.run_pending()
    return seen


@pytest.mark.parametrize(
    ("annotation", "value", "text", "converted"),
    [
        (bool, "false", "value as str instead of bool", False),
        (int | None, "12", "value as str instead of int", 12),
        (Annotated[NewType("Id", int), "x"], "12", "value as str instead of int", 12),
        (dict[str, list[int]], {"a": ["1"]}, "an item of value as str instead of int", {"a": [1]}),
    ],
)
def test_a_mismatch_is_reported_once_and_its_remedy_works(annotation, value, text, converted, caplog):
    assert received(annotation, None, value, value) == [None, value, value]
    assert received(annotation, value, validate=True) == received(annotation, converted) == [converted]
    [why] = reasons(caplog, "wrong_type")
    assert f"order receives {text}." in why
    assert "validate=True" in why
    assert str(value) not in why


class DocumentId:
    """Like Beanie's id, this is an object in Python and text in JSON."""

    def __init__(self, text):
        self.text = str(text)

    def __str__(self):
        return self.text

    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        from pydantic_core import core_schema

        return core_schema.no_info_plain_validator_function(cls, serialization=core_schema.to_string_ser_schema())


class Birthday(date):
    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        return handler(date)


@pytest.mark.parametrize("annotation", [DocumentId, Birthday])
def test_text_is_converted_for_a_class_with_a_schema_and_its_own_values(annotation, caplog):
    require("pydantic")
    [converted] = received(annotation, "2030-01-31")
    assert isinstance(converted, DocumentId | date)
    assert not reasons(caplog, "wrong_type")


def test_class_that_only_validates_another_type_is_not_reported(caplog):
    require("pydantic")
    from pydantic import EmailStr, ImportString

    class Phone(str):
        @classmethod
        def __get_pydantic_core_schema__(cls, source, handler):
            return handler(str)

    for annotation in (EmailStr, ImportString, Phone):
        assert received(annotation, "text") == ["text"]
    assert not reasons(caplog, "wrong_type")


@pytest.mark.parametrize(("annotation", "value"), [(str, 7), (Order, 7), (UUID | date, "x")])
def test_validation_is_not_advised_where_it_would_fail(annotation, value, caplog):
    assert received(annotation, value) == [value]
    [why] = reasons(caplog, "wrong_type")
    assert "validate" not in why


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        *[(float, 7), (int, True), (int, None), (int, 2**70), (float, float("inf")), (bytes, b"x")],
        *[(str | Path, "a"), (Literal["a", 1], 1), (Event, {"id": 1}), (Sized, "a"), (TypeVar("T"), 1)],
        *[(Any, 1), (object, 1), ("OnlyForTypeCheckers", 1), ("a remark", 1), (42, 1), (None, 1)],
        *[(Sequence[int], [1]), (Iterable[str], {"a": 1}), (Mapping[str, float], {"a": 1}), (list[int], [])],
        (list[int] | list[str], ["a"]),
    ],
)
def test_correct_calls_are_not_reported(annotation, value, caplog):
    assert received(annotation, value) == [value]
    assert not reasons(caplog, "wrong_type")


@pytest.mark.parametrize("is_async", [False, True])
def test_arguments_that_middleware_leaves_unconverted_are_reported(is_async, caplog):
    def order(boxes: int, refund: bool): ...
    async def aorder(boxes: int, refund: bool): ...

    class Parse(Middleware):
        def call(self, call_next, invocation):
            return call_next(invocation._replace(args=[int(invocation.args[0])]))

        async def acall(self, call_next, invocation):
            return await self.call(call_next, invocation)

    app = App()
    app.add_middleware(Parse())
    handler = app.job(name="order")(aorder if is_async else order)
    with app.testing(inline=True):
        for refund in False, "false", "true":
            handler.enqueue("12", refund=refund)
    [why] = reasons(caplog, "wrong_type")
    assert "order receives refund as str instead of bool." in why


@pytest.mark.parametrize("container", [list, iter])
def test_decorators_and_middleware_may_convert_arguments(container, caplog):
    def double(n: int):
        return 2 * n

    class Parse(Middleware):
        def call(self, call_next, invocation):
            return call_next(invocation._replace(args=container([int(invocation.args[0])])))

    decorated, wrapped = App(), App()
    decorated.job(functools.wraps(double)(lambda text: double(int(text))))
    wrapped.job(double)
    wrapped.add_middleware(Parse())
    for app in decorated, wrapped:
        with app.testing():
            assert app.enqueue("double", ["12"], result=True).result() == 24
    assert not reasons(caplog, "wrong_type")


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        *[(str | Path, "a"), (UUID | str, "a"), (list | tuple, [1]), ("Missing", 1), (Order, 1), (list[Order], [1])],
        *[
            (os.PathLike, "a"),
            (Path | None, "a"),
            (Iterable[int], [1]),
            (Line, {"n": 1}),
            (Any, 1),
            (list[object], [1]),
        ],
    ],
)
def test_an_annotation_is_called_unusable_exactly_if_its_jobs_die(annotation, value):
    app, _, _ = declare(annotation, validate=True)
    found = [one.event for one in handler_mistakes(app.registry, app.settings, is_pool=True)]
    assert found == ([] if received(annotation, value, validate=True) else ["unusable_annotation"])


def test_a_parameter_that_jobs_need_not_give_may_have_any_annotation():
    app = App()

    @app.job(validate=True)
    def ship(n: int, order: Order | None = None): ...

    assert not list(handler_mistakes(app.registry, app.settings, is_pool=True))


def test_literal_of_enum_members_gets_the_advice_to_annotate_the_enum(caplog):
    assert type(received(Literal[Mode.PREVIEW], Mode.PREVIEW)[0]) is str
    [why] = reasons(caplog, "wrong_type")
    assert "annotate its enum" in why
    assert received(Mode, Mode.PREVIEW)[0] is Mode.PREVIEW
