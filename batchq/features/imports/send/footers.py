"""Finds a rule of --exclude-rows for each rejected row that ends a table, and may be a total or a note.

This is only advice. A rule names a row's first cell if the accepted rows have no such cell, or a cell that starts or
ends with a word for totals. No rule matches an accepted row of the sample.
"""

import re
from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from batchq.core.values.cells import is_null
from batchq.features.imports.open.opener import Input
from batchq.features.imports.readers.exclusion import Rule
from batchq.features.imports.readers.rows import RAW_MAX, Row, UnreadableRow, shorten
from batchq.features.imports.readers.totals import TOTAL_WORD
from batchq.features.imports.reports.tracker import cells_of

#: The number of rejected rows, counted from the end, that are examined.
MAX_EXAMINED = 100
#: A rule has at most this much of a cell's text.
_MAX_TEXT = 40

_WORD = re.compile(r"[^\W\d_]{2}")
#: A number or a date, which may differ in the next export. One that follows a letter or a hyphen is part of a code.
_FIGURES = re.compile(r"(?<![\w-])\d(?:[\W\d]*\d)?")


class Footer(NamedTuple):
    """A rejected row that is probably not data."""

    row: UnreadableRow
    rule: Rule
    #: The name and the text of the cell that has rejected the row, if a single cell has.
    bad_cell: tuple[str, str] | None


class LastRejected:
    """The rejected rows since an input's last accepted row."""

    def __init__(self) -> None:
        self._rows: deque[UnreadableRow] = deque(maxlen=MAX_EXAMINED)
        self._last_line = 0

    def add(self, row: UnreadableRow, previous_line: int) -> None:
        """Keep a rejected row. `previous_line` is the line of the row above, whether that was rejected or not."""
        if previous_line != self._last_line:
            self._rows.clear()
        self._last_line = row.line
        if sum(map(len, row.raw)) <= RAW_MAX:
            self._rows.append(row)

    def at_end(self, final_line: int) -> list[UnreadableRow]:
        """Return the rejected rows that end the table, given the line of its last row."""
        return list(self._rows) if self._last_line == final_line else []


def find_footers(input_: Input, rejected: Sequence[UnreadableRow]) -> list[Footer]:
    """Return those of a table's last rows that have a rule."""
    if input_.opened.exclusion is None or not rejected:
        return []
    # A rule counts the columns as the file does.
    facts = input_.opened.facts | {"ignored_columns": ()}
    readable = [row for row in input_.sample.rows if isinstance(row, Row)]
    accepted = [cells_of(row, input_.source, facts) for row in readable if row.line < rejected[0].line]
    footers = []
    for row in rejected:
        cells = [cell.strip() for cell in cells_of(row, input_.source, facts)]
        bad_cell = _bad_cell(input_, row)
        for rule in _possible_rules(cells, accepted, bad_cell[1].strip() if bad_cell else None):
            if not any(map(rule.matches, accepted)):
                footers.append(Footer(row, rule, bad_cell))
                break
    return footers


def _bad_cell(input_: Input, row: UnreadableRow) -> tuple[str, str] | None:
    names = input_.opened.names or input_.sample.numbers
    for name, cell in zip(names, cells_of(row, input_.source, input_.opened.facts), strict=False):
        if row.reason.startswith(f"column {shorten(name)}:"):
            return name, cell
    return None


def _possible_rules(cells: list[str], accepted: list[list[str]], bad_text: str | None) -> Iterator[Rule]:
    """Yield the rules for a row, starting with the one that a real row is least likely to match."""
    is_comparable = bool(accepted) and any(cells)
    labels = [place for place, cell in enumerate(cells) if TOTAL_WORD.search(cell)]
    if is_comparable:
        labels = _leading_label(cells, accepted, bad_text) + labels
    for place in labels:
        text = _lasting_text(cells[place])
        if _WORD.search(text):
            yield Rule.of(place, text)
    if is_comparable and not cells[0]:
        yield Rule.of(0, "")


def _leading_label(cells: list[str], accepted: list[list[str]], bad_text: str | None) -> list[int]:
    """Return the position of the first filled cell if it may be a label, and otherwise [].

    It must stand alone, or be in a column without other words and have rejected its row or begin a short one.
    """
    first, *others = [place for place, cell in enumerate(cells) if cell]
    if is_null(cells[first]):
        return []
    if not others:
        return [first]
    column = [row[first] for row in accepted if first < len(row)]
    is_short = len(cells) < min(map(len, accepted))
    is_label = (is_short or cells[first] == bad_text) and not any(map(_WORD.search, column))
    return [first] if is_label else []


def _lasting_text(cell: str) -> str:
    """Return the text of a rule that also matches this cell in an export with other numbers and dates."""
    text = _FIGURES.sub("*", cell)
    # The option must stay on one line, and a terminal would not show the other characters.
    end = next((place for place, character in enumerate(text) if not character.isprintable()), len(text))
    end = min(end, _MAX_TEXT)
    if end < len(text):
        return text[:end].rstrip("*") + "*"
    return text
