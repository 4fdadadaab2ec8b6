"""Finds the order of day and month in a sorted file whose sample has only the first twelve days of a month."""

import re
from collections.abc import Iterable, Iterator
from itertools import groupby, islice
from typing import Any

from batchq.core.values.cells import Dates

#: This bounds the time until a file is refused.
MAX_ROWS = 1_000_000
#: Fewer dates may be typing mistakes, or those of a footer.
MIN_DAYS = 3

_TIME_OF_DAY = re.compile(r",?[ Tt]\d\d?:.*")


class _Reading:
    """The days of a column, as one order reads them."""

    def __init__(self) -> None:
        self._previous = ""
        self._has_risen = self._has_fallen = False
        #: The days that the other order cannot read.
        self.deciding: set[str] = set()

    def add(self, day: str, *, is_deciding: bool) -> None:
        if self._previous:
            self._has_risen |= day > self._previous
            self._has_fallen |= day < self._previous
        self._previous = day
        if is_deciding:
            self.deciding.add(day)

    @property
    def is_sorted(self) -> bool:
        return not (self._has_risen and self._has_fallen)


def find_order(column: Dates, rows: Iterable[Any], name: str, place: int) -> str | None:
    """Return the order that several days need, if no day needs the other and the column is sorted in it.

    `rows` has the unconverted values of the file's rows.
    """
    readings = {style: _Reading() for style in column.styles}
    possible = set(readings)
    for text, _ in groupby(_dates(rows, name, place)):
        days = {style: day for style in readings if (day := column.parse(text, style))}
        for style, day in days.items():
            readings[style].add(day, is_deciding=len(days) == 1)
        if days:
            possible &= {style for style in days if readings[style].is_sorted}
        if not possible:
            return None
    return next((style for style in possible if len(readings[style].deciding) >= MIN_DAYS), None)


def _dates(rows: Iterable[Any], name: str, place: int) -> Iterator[str]:
    """Yield the column's cells without their times, so that few different texts are left to parse."""
    for row in islice(rows, MAX_ROWS):
        cell = None
        if type(row) is dict:
            cell = row.get(name)
        elif type(row) is list and place < len(row):
            cell = row[place]
        if type(cell) is str:
            yield _TIME_OF_DAY.sub("", cell)
