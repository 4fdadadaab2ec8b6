"""Finds the rejected rows that may be totals or notes, and a rule of --exclude-rows for each. This is only advice.

A rule names a cell that has a word for totals. At the end of a table, it can also name a row's first cell, if the
accepted rows have no such cell. No rule matches an accepted row of the sample.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from batchq.core.cells import is_null
from batchq.features.imports.opener import Input
from batchq.features.imports.readers.exclusion import Rule
from batchq.features.imports.readers.rows import RAW_MAX, Row, UnreadableRow
from batchq.features.imports.readers.totals import TOTAL_WORD
from batchq.features.imports.reports.tracker import cells_of

#: The number of rejected rows, counted from the end, that are examined.
MAX_EXAMINED = 100
#: A rule has at most this much of a cell's text.
_MAX_TEXT = 40

_WORD = re.compile(r"[^\W\d_]{2}")
#: A number or a date, which may differ in the next export.
_FIGURES = re.compile(r"\d(?:[\W\d]*\d)?")


class Footer(NamedTuple):
    """A rejected row that is probably not data."""

    row: Row | UnreadableRow
    rule: Rule


class LastRejected:
    """The last rejected rows of an input."""

    def __init__(self) -> None:
        self.rows: deque[Row | UnreadableRow] = deque(maxlen=MAX_EXAMINED)
        #: The first and the last line of the latest rejected rows that follow each other.
        self._first_line = self._last_line = 0

    def add(self, row: Row | UnreadableRow, previous_line: int) -> None:
        """Keep a rejected row. `previous_line` is the line of the row above, whether that was rejected or not."""
        if previous_line != self._last_line:
            self._first_line = row.line
        self._last_line = row.line
        if sum(map(len, row.raw)) <= RAW_MAX:
            self.rows.append(row)

    def is_at_end(self, row: Row | UnreadableRow, final_line: int) -> bool:
        """Return whether no accepted row follows this one, given the line of the table's last row."""
        return self._last_line == final_line and row.line >= self._first_line


def find_footers(input_: Input, rejected: LastRejected, final_line: int) -> list[Footer]:
    """Return the rejected rows that have a rule. `final_line` is the line of the table's last row."""
    if input_.opened.exclusion is None or not rejected.rows:
        return []
    # A rule counts the columns as the file does.
    facts = input_.opened.facts | {"ignored_columns": ()}
    rejected_lines = {row.line for row in rejected.rows}
    readable = [row for row in input_.sample.rows if isinstance(row, Row)]
    accepted = [cells_of(row, input_.source, facts) for row in readable if row.line not in rejected_lines]
    footers = []
    for row in rejected.rows:
        cells = [cell.strip() for cell in cells_of(row, input_.source, facts)]
        for rule in _possible_rules(cells, accepted, is_at_end=rejected.is_at_end(row, final_line)):
            if not any(map(rule.matches, accepted)):
                footers.append(Footer(row, rule))
                break
    return footers


def _possible_rules(cells: list[str], accepted: list[list[str]], *, is_at_end: bool) -> Iterator[Rule]:
    """Yield the rules for a row, starting with the one that a real row is least likely to match."""
    may_be_footer = is_at_end and bool(accepted) and any(cells)
    labels = [place for place, cell in enumerate(cells) if TOTAL_WORD.search(cell)]
    if may_be_footer:
        labels = _leading_label(cells, accepted) + labels
    for place in labels:
        text = _lasting_text(cells[place])
        if _WORD.search(text):
            yield Rule.of(place, text)
    if may_be_footer and not cells[0]:
        yield Rule.of(0, "")


def _leading_label(cells: list[str], accepted: list[list[str]]) -> list[int]:
    """Return the position of the first filled cell, if it stands alone or its column has no words. Otherwise []."""
    first, *others = [place for place, cell in enumerate(cells) if cell]
    if is_null(cells[first]):
        return []
    column = [row[first] for row in accepted if first < len(row)]
    if others and any(map(_WORD.search, column)):
        return []
    return [first]


def _lasting_text(cell: str) -> str:
    """Return the text of a rule that also matches this cell in an export with other numbers and dates."""
    text = _FIGURES.sub("*", cell)
    # The option must stay on one line, and a terminal would not show the other characters.
    end = next((place for place, character in enumerate(text) if not character.isprintable()), len(text))
    end = min(end, _MAX_TEXT)
    if end < len(text):
        return text[:end].rstrip("*") + "*"
    return text
