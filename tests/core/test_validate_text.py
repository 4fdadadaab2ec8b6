"""`validate=True` reads text as `batchq import --types` does."""

from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated

import msgspec
import pytest

from batchq.core.values.arguments import ArgumentTypes


@dataclass
class Line:
    code: int
    note: str


def validated(annotation, value, typed=()):
    def handler(value): ...

    handler.__annotations__["value"] = annotation
    args = [value]
    ArgumentTypes(handler).convert(args, {}, typed, validate=True)
    return args[0]


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (datetime, "20260131", datetime(2026, 1, 31)),
        (datetime, "2026-01-31 10:00:00Z", datetime(2026, 1, 31, 10, tzinfo=UTC)),
        (datetime, "1700000000", datetime.fromtimestamp(1700000000, UTC)),
        (datetime, 1700000000, datetime.fromtimestamp(1700000000, UTC)),
        (date, "31.01.2026", date(2026, 1, 31)),
        (int, "007", 7),
        (int, str(2**70), 2**70),
        (int | None, "", None),
        (str | None, "NULL", "NULL"),
        (int | str, "1e3", "1e3"),
        (int | float, "1.5", 1.5),
        (float, "1.200", 1.2),
        (Decimal, "1,250.50", Decimal("1250.50")),
        (bool, "Yes", True),
        (dict[str, tuple[int, str]], {"a": ["3.0", "3.0"]}, {"a": (3, "3.0")}),
        (list[Line], [{"code": " 1", "note": " 1"}], [Line(1, " 1")]),
    ],
)
def test_text_is_converted(annotation, value, expected):
    result = validated(annotation, value)
    assert (result, type(result)) == (expected, type(expected))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (datetime | None, "46053"),
        (datetime, "1701011200123"),
        (date, "03/04/2026"),
        (int, "4.00638E+12"),
        (int, "1.000"),
        (Annotated[int, msgspec.Meta(gt=0)], "4.00638E+12"),
        (list[Line], [{"code": "4.00638E+12", "note": ""}]),
        (Decimal | None, "NaN"),
        (Decimal, "$3"),
        (float, "Infinity"),
    ],
)
def test_ambiguous_or_lossy_text_is_rejected(annotation, value):
    with pytest.raises(ValueError, match=r"^args\[0\]"):
        validated(annotation, value)


def test_value_that_was_sent_with_its_type_is_not_read_as_text():
    assert validated(Decimal, "Infinity", typed=[0]) == Decimal("Infinity")


def test_pydantic_does_not_read_a_spreadsheet_date_as_a_unix_time():
    pydantic = pytest.importorskip("pydantic")

    class Visit(pydantic.BaseModel):
        code: str = ""
        at: datetime = pydantic.Field(datetime(1970, 1, 1, tzinfo=UTC), alias="At")

    for text in ("46053", "46053.5", "20260131"):
        with pytest.raises(ValueError, match=r"^args\[0\]\[1\]\.at: expected a date"):
            validated(list[Visit], [{}, {"At": text}])
    with pytest.raises(ValueError, match=r"^args\[0\]: expected a date"):
        validated(pydantic.AwareDatetime, "46053")
    assert validated(Visit, {"code": "46053", "At": "1701011200"}).at.year == 2023
    assert validated(Visit, {"code": "0"}).at.year == 1970
