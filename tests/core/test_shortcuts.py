"""The short path of validation gives the same values and errors as the general one."""

import random
from datetime import date, datetime, time
from decimal import Decimal
from typing import Annotated, Optional

import msgspec
import pytest

from batchq.core.values.arguments import ArgumentTypes
from batchq.core.values.conversion import Converter
from batchq.core.values.shortcuts import shortcut_for

SCALARS = (str, bool, int, float, Decimal, date, datetime)
ANNOTATIONS = (
    *SCALARS,
    *(kind | None for kind in SCALARS),
    Optional[int],  # noqa: UP045 - it has another origin than `int | None`
    int | float,
    int | str | None,
    Annotated[int, msgspec.Meta(gt=5)],
    Annotated[str, msgspec.Meta(max_length=3)] | None,
    Annotated[datetime, msgspec.Meta(tz=True)],
    list[int],
    time,
    type(None),
)
WORDS = ("true", "false", "True", "FALSE", "yes", "", "null", "N/A", "nan", "-", "[1]", "{}", "-0", "-00", "-0.0")
NOT_TEXT = (None, True, False, 0, 1, -7, 2**64, 1.0, -0.0, 2.5, float("nan"), [], ["1"], {"a": 1})


def digits(draw):
    alphabet = draw.choice(["0", "9", "01", "0123456789", "0123456789"])
    return "".join(draw.choices(alphabet, k=draw.choice([1, 1, 2, 3, 3, 6, 7, 15, 17, 18, 19, 25])))


def field(draw, highest):
    """Return a part of a date or time. Some are at the ends of their range, or beyond."""
    value = draw.choice([0, 1, highest, highest + 1]) if draw.random() < 0.3 else draw.randint(1, highest)
    return str(value).zfill(len(str(highest)))


def number(draw):
    return draw.choice(["", "-"]) + digits(draw) + draw.choice(["", "." + digits(draw)])


def day(draw):
    return f"{field(draw, 9999)}-{field(draw, 12)}-{field(draw, 31)}"


def moment(draw):
    clock = f"{field(draw, 23)}:{field(draw, 59)}:{field(draw, 59)}"
    fraction = draw.choice(["", "." + digits(draw)])
    zone = draw.choice(["", "Z", "-00:00", f"{draw.choice('+-')}{field(draw, 23)}:{field(draw, 59)}"])
    return day(draw) + draw.choice("T ") + clock + fraction + zone


def random_text(draw):
    text = draw.choice([number, day, moment])(draw)
    if draw.random() < 0.25:
        at = draw.randint(0, len(text))
        text = text[:at] + draw.choice(["", *" \n_,.+-ezW\u0663"]) + text[at + draw.randrange(2) :]
    return text


def types_with(annotation):
    def handler(value: annotation, *more: annotation, **others: annotation): ...

    return ArgumentTypes(handler)


def validate(types, args, kwargs):
    types.convert(args, kwargs, (), validate=True)
    [value] = [*args, *kwargs.values()]
    return value


def outcome(function, *args):
    """Unlike equality, `repr` tells 1 from 1.0, and shows a decimal's digits and a time's zone."""
    try:
        return repr(function(*args))
    except (TypeError, ValueError) as error:
        return repr(error)


@pytest.mark.parametrize(
    ("seed", "count"), [pytest.param(0, 150, marks=pytest.mark.gate), pytest.param(1, 3000, marks=pytest.mark.slow)]
)
def test_short_path_gives_the_values_and_errors_of_the_general_one(seed, count):
    draw = random.Random(seed)
    for annotation in ANNOTATIONS:
        types, general = types_with(annotation), Converter(annotation)
        for value in (*WORDS, *NOT_TEXT, *(random_text(draw) for _ in range(count))):
            path, args, kwargs = draw.choice(
                [("args[0]", [value], {}), ("kwargs.value", [], {"value": value}), ("kwargs.x", [], {"x": value})]
            )
            assert outcome(validate, types, args, kwargs) == outcome(general.validate, value, path), (annotation, value)


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (str, "Ann", "Ann"),
        (bool, "false", False),
        (int, "0", 0),
        (float | None, "2.5", 2.5),
        (Decimal, "-12.50", Decimal("-12.50")),
        (date | None, None, None),
        (date, "2026-01-31", date(2026, 1, 31)),
        (datetime, "2026-01-31 09:30:00", datetime(2026, 1, 31, 9, 30)),
    ],
)
def test_usual_value_takes_the_short_path(monkeypatch, annotation, value, expected):
    monkeypatch.delattr(Converter, "validate")
    assert validate(types_with(annotation), [value], {}) == expected


def test_extra_keyword_does_not_get_the_annotation_of_another_name():
    def handler(first: int, /, *rest: int, **others) -> int: ...

    args, kwargs = ["1", "2"], dict.fromkeys(["first", "rest", "return"], "3")
    ArgumentTypes(handler).convert(args, kwargs, (), validate=True)
    assert [*args, *kwargs.values()] == [1, 2, "3", "3", "3"]


@pytest.mark.gate
def test_column_gives_the_values_of_its_cells_or_is_left_to_them():
    draw, converted = random.Random(0), 0
    for annotation in ANNOTATIONS:
        shortcut, general = shortcut_for(annotation), Converter(annotation)
        cells = (*WORDS, *NOT_TEXT, *(random_text(draw) for _ in range(100)))
        for column in ([cell, other, cell] for cell in cells for other in (cell, None, 1, "1")):
            try:
                values = shortcut.read_column(column)
            except ValueError:
                continue
            converted += values != column
            assert list(map(repr, values)) == [outcome(general.validate, cell, "") for cell in column], annotation
    assert converted > 100
