"""Applies the rules of --exclude-rows, each of which names a column and the text of a cell."""

import fnmatch
import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from batchq.features.imports.readers.columns import folded
from batchq.features.imports.readers.header import SampleRow, extent
from batchq.features.imports.readers.options import ReaderOptions
from batchq.features.imports.readers.rows import InputRefused, listed, shorten

#: The fact that holds an import's rules, if it has any.
EXCLUDE_ROWS = "exclude_rows"
#: The most excluded rows whose lines are listed.
MAX_LISTED = 100

_COLUMN_NUMBER = re.compile(r"[1-9][0-9]{0,4}")


class Rule(NamedTuple):
    #: The position of the column in the input.
    place: int
    text: str
    pattern: re.Pattern[str]

    @classmethod
    def of(cls, place: int, text: str) -> Rule:
        # Only * has a special meaning.
        escaped = re.sub(r"[?[]", r"[\g<0>]", text)
        return cls(place, text, re.compile(fnmatch.translate(escaped)))

    def cell(self, cells: Sequence[str]) -> str:
        return cells[self.place].strip() if self.place < len(cells) else ""

    def matches(self, cells: Sequence[str]) -> bool:
        return self.pattern.match(self.cell(cells)) is not None


def is_rule(rule: object) -> bool:
    """Return whether a value has the form COLUMN=TEXT. A text of only stars would match every row."""
    if not isinstance(rule, str):
        return False
    column, equals, text = rule.partition("=")
    if not (column and equals):
        return False
    return "*" not in text or bool(text.replace("*", "").strip())


class Exclusion:
    """The rules for one table, and the rows that they have left out. Raises InputRefused for an unknown column."""

    def __init__(self, rules: Sequence[str], names: Sequence[str], width: int) -> None:
        """Find the column that each rule names.

        `names` is empty if the columns have only numbers. A complete row has at least `width` cells.
        """
        self._names = [name.strip() for name in names]
        self._width = width
        self.rules = [self._parse(rule) for rule in rules]
        self.count = 0
        #: The lines on which the first excluded rows start.
        self.lines: list[int] = []

    def _parse(self, rule: str) -> Rule:
        column, _, text = rule.partition("=")
        place = self._place_of(column)
        if place is None:
            columns = listed(self._names) or f"numbered from 1 to {self._width}"
            raise InputRefused(
                f"--exclude-rows: {shorten(column)!r} is not the name or number of one column. "
                f"The columns are {columns}."
            )
        return Rule.of(place, text.strip())

    def _place_of(self, column: str) -> int | None:
        wanted = folded(column)
        places = [place for place, name in enumerate(self._names) if folded(name) == wanted]
        if len(places) == 1:
            return places[0]
        if _COLUMN_NUMBER.fullmatch(wanted) and int(wanted) <= max(self._width, len(self._names)):
            return int(wanted) - 1
        return None

    def matches(self, cells: Sequence[str]) -> bool:
        """Return whether a rule matches the row. An empty cell of a short row may be where it was cut off."""
        rules = self.rules
        if len(cells) < self._width:
            rules = [rule for rule in rules if rule.text]
        return any(rule.matches(cells) for rule in rules)

    def takes(self, line: int, cells: Sequence[str]) -> bool:
        """Count the row if it is excluded, and return whether it is. A blank line is not a row."""
        if not self.matches(cells) or not extent(cells):
            return False
        self.count += 1
        if len(self.lines) < MAX_LISTED:
            self.lines.append(line)
        return True

    def option_for(self, rule: Rule) -> str:
        """Return a rule as an option to paste. Its column has a number if no name identifies it."""
        name = "".join(self._names[rule.place : rule.place + 1])
        is_usable = name.isprintable() and "=" not in name and not name.startswith("-")
        if not (name and is_usable and self._place_of(name) == rule.place):
            name = str(rule.place + 1)
        return "--exclude-rows " + shlex.quote(f"{name}={rule.text}")


def without_excluded(records: list[SampleRow], options: ReaderOptions) -> list[SampleRow]:
    """Return the records from which the header and the delimiter are detected.

    The header is not known yet, so the first record that has the rules' columns locates them.
    """
    if not options.exclude_rows:
        return records
    for position, record in enumerate(records):
        names = options.columns or record.cells
        if extent(names) < 2:
            # A title would do for a rule that has a number, and the rule might then match the header.
            continue
        with suppress(InputRefused):
            return _without_matches(records, position + 1, Exclusion(options.exclude_rows, names, extent(names)))
    return records


def _without_matches(records: list[SampleRow], start: int, exclusion: Exclusion) -> list[SampleRow]:
    kept = records[:start]
    for record in records[start:]:
        if exclusion.matches(record.cells):
            # A gap would look like the blank line below a title.
            kept[-1] = kept[-1]._replace(last=record.last)
        else:
            kept.append(record)
    return kept
