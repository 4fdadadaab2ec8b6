"""The words that mark a row of totals. A word alone only causes a warning or advice."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from operator import add

from batchq.core.values.cells import Numbers

IS_TOTAL = "the row is a total of the rows above it. Delete it, or use --exclude-rows"
#: The start of the advice that ends a warning about totals.
LEAVE_OUT = " To leave out such rows"
#: The first total is sought in this many rows, because summing makes a row 30% slower.
_MAX_SUMMED = 10_000

_WORDS = (
    *("Total", "Totals", "Subtotal", "Grand total", "Sum"),
    *("Opening balance", "Beginning balance", "Closing balance", "Ending balance"),
    *("Summe", "Gesamt", "Totale", "Totaal", "Razem", "Итого", "合計", "合计"),
)
_ANY_WORD = "|".join(_WORDS)


def _forms(word: str) -> tuple[str, ...]:
    return word, word.title(), word.upper(), f"{word}:", f"{word.title()}:"


#: The cells that consist of one of the words.
TOTALS = frozenset(form for word in _WORDS for form in _forms(word))
#: The start of a first cell such as "Total: Account".
LABELLED_TOTAL = re.compile(f"(?:{_ANY_WORD}): ", re.IGNORECASE)
#: One of the words at the start or the end of a cell. This is a sign only in a rejected row at the end of a table.
TOTAL_WORD = re.compile(rf"^(?:{_ANY_WORD})\b|\b(?:{_ANY_WORD}):?$", re.IGNORECASE)


def has_total(cells: Iterable[object]) -> bool:
    """Return whether a row has a cell that consists of a word for totals. Some cells may have been converted."""
    return any(type(cell) is str and cell in TOTALS for cell in cells)


class Sums:
    """Finds totals. The first must add up, and have a word for totals or only numbers.

    A later one needs the word, and no more cells of text than the first, because a product can be "Colgate Total".
    """

    def __init__(self, columns: Sequence[tuple[int, Numbers]]) -> None:
        self._columns = columns
        self._sums = [0.0] * len(columns)
        self._rows = 0
        self._has_found = False
        self._most_texts = 1

    def is_total(self, cells: Sequence[str]) -> bool:
        if self._has_found:
            return _has_word(cells) and self._count_texts(cells) <= self._most_texts
        if self._rows > _MAX_SUMMED:
            return False
        numbers = [_number(cells[place], column) for place, column in self._columns]
        if all(map(_is_sum, numbers, self._sums)):
            texts = self._count_texts(cells)
            is_bare = not (cells[0] or texts)
            self._most_texts = max(1, texts)
            self._has_found = self._rows > 1 and any(numbers) and (is_bare or _has_word(cells))
        self._rows += 1
        self._sums = list(map(add, self._sums, numbers))
        return self._has_found

    def _count_texts(self, cells: Sequence[str]) -> int:
        """Count the filled cells outside the columns of numbers."""
        return sum(map(bool, cells)) - sum(bool(cells[place]) for place, _ in self._columns)


def _is_sum(number: float, total: float) -> bool:
    return not number or abs(number - total) < 0.005


def _has_word(cells: Sequence[str]) -> bool:
    return TOTAL_WORD.search(next(filter(None, cells), "")) is not None


def _number(text: str, column: Numbers) -> float:
    """Like a spreadsheet's sum, this takes any other text for 0."""
    if column.style != "comma" or type(text) is not str:
        # This runs for each cell, and `suppress` would take three times as long.
        try:
            return float(text or 0)
        except ValueError:
            pass
    return float(column.parse(text, column.style or "point") or 0)
