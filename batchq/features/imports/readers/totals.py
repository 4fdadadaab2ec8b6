"""The words that mark a row of totals. They only cause a warning or advice, and never leave a row out."""

from __future__ import annotations

import re
from collections.abc import Iterable

#: The start of the advice that ends a warning about totals.
LEAVE_OUT = " To leave out such rows"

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
