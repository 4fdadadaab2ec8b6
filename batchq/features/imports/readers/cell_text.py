"""The text of a workbook's cell, given its value and its number format. This is the same for xlsx and xls."""

import re
from datetime import datetime, time, timedelta
from functools import lru_cache
from typing import Any

from openpyxl.styles.numbers import is_datetime, is_timedelta_format
from openpyxl.utils.datetime import from_excel

from batchq.core.values.cells import StoredNumber

#: How Excel writes control characters, and an underscore that would otherwise start such an escape.
_ESCAPE = re.compile(r"_x(00[01][0-9A-Fa-f]|005[Ff])_")
_CONDITION = re.compile(r"\[(<=?)(\d+)\]")
_is_duration = lru_cache(maxsize=1024)(is_timedelta_format)


class Duration(str):
    """The seconds of a cell that shows a duration."""

    def as_shown(self) -> str:
        value = timedelta(seconds=float(self))
        hours, rest = divmod(abs(value), timedelta(hours=1))
        return f"{'-' if value.days < 0 else ''}{hours}{str(rest)[1:]}"


def formatted_text(number: float, code: str, epoch: datetime, *, as_shown: bool = True) -> str:
    """Return the text of a stored number, which its format can make a date."""
    if type(number) is int and code == "General":
        return str(number)
    if _date_kind(code):
        if (text := _date_text(number, code, epoch)) is not None:
            return text
        if not as_shown:
            return "#VALUE!"
    if not as_shown:
        return number_text(number, "" if code.strip("0") else code)
    if number % 1:
        # A spreadsheet shows 15 digits. The rest are rounding errors.
        text = f"{number:.15g}"
        if "." in text and "e" not in text:
            return StoredNumber(text)
        number = float(text)
    return number_text(number, _digit_mask(code, number) if "00" in code else "")


@lru_cache(maxsize=4096, typed=True)
def _date_text(number: float, code: str, epoch: datetime) -> str | None:
    """Return None if the number is out of range. Dates are slow, and often repeated."""
    try:
        return time_text(from_excel(number, epoch, timedelta=_is_duration(code)), code)
    except OverflowError, ValueError:
        return None


def unescaped(text: str) -> str:
    return _ESCAPE.sub(lambda found: chr(int(found[1], 16)), text) if "_x" in text else text


@lru_cache(maxsize=1024)
def _date_kind(code: str) -> str | None:
    """Return date, time or datetime, or None for any other number format."""
    kind: str | None = is_datetime(code.lower())
    return kind


def time_text(value: Any, code: str) -> str:
    if isinstance(value, timedelta):
        return Duration(number_text(value.total_seconds(), ""))
    if isinstance(value, datetime) and _date_kind(code) == "date" and value.time() == time():
        value = value.date()
    return str(value.isoformat())


@lru_cache(maxsize=4096)
def _digit_mask(code: str, number: float) -> str:
    """Return the section of a format that applies if it is like 00000 or 000-0000, as for a postal code."""
    mask = re.sub(r'\[[^]]*\]|[\\"]', "", _section_for(code, number))
    pattern = r"0+" if number < 0 else r"0[-0 ]*0"
    return mask if re.fullmatch(pattern, mask) else ""


def _section_for(code: str, number: float) -> str:
    """Return a format's first section, or its second if the number fails a condition such as [<=99999]."""
    first, *others = code.split(";")
    condition = _CONDITION.search(first)
    if condition is None or not others:
        return first
    operator, bound = condition[1], int(condition[2])
    least_failing = bound + 1 if operator == "<=" else bound
    return others[0] if number >= least_failing else first


def number_text(number: float, mask: str) -> str:
    if isinstance(number, float) and (not number.is_integer() or abs(number) >= 1e15):
        return StoredNumber(number)
    digits = str(int(number)).zfill(mask.count("0"))
    if not mask.strip("0"):
        return digits
    extra = len(digits) - mask.count("0")
    return digits[:extra] + mask.replace("0", "{}").format(*digits[extra:])
