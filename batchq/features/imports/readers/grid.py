"""Turns the cells of a CSV file or a worksheet into rows of named, typed values."""

import re
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import chain, compress, count, repeat
from typing import Any

from batchq.core.values.cells import Numbers
from batchq.features.imports.readers.column_types import ColumnTypes
from batchq.features.imports.readers.columns import Converters, check_names, choose_types, folded
from batchq.features.imports.readers.exclusion import EXCLUDE_ROWS, Exclusion, Rule
from batchq.features.imports.readers.header import extent
from batchq.features.imports.readers.layout import check_first_rows, check_header, check_widths
from batchq.features.imports.readers.opened import Opened
from batchq.features.imports.readers.options import UNCHECKED, ReaderOptions
from batchq.features.imports.readers.rows import InputRefused, Row, UnreadableRow, listed, new_row, shorten
from batchq.features.imports.readers.totals import (
    IS_LABELLED_TOTAL,
    IS_TOTAL,
    LABELLED_TOTAL,
    LEAVE_OUT,
    TOTALS,
    Labels,
    Sums,
    has_label,
    is_label,
)

#: The reasons for rejecting a line that holds no data.
EMPTY = "all cells are empty"
REPEATED_HEADER = "the header is repeated"
UNNAMED = "values in columns without a name are ignored."

_RULER = re.compile(r"[ :]*[-=_]+[ :]*")


class Grid:
    """The columns of one input, decided from its header and a sample of its rows. Raises InputRefused."""

    def __init__(
        self,
        header: list[str],
        sample: Sequence[list[str]],
        lines: Sequence[int],
        options: ReaderOptions,
        delimiter: str = "",
    ) -> None:
        """Decide the columns. `lines` has the first line of each row of the sample."""
        if options.positional is False and options.columns is None and not options.has_header:
            raise InputRefused("--kwargs: the columns have no names. Use --columns A,B,... or --header.")
        self._header = header
        self._options = options
        self._delimiter = delimiter
        #: What was decided, for the user.
        self.notes: list[str] = []
        #: The positions of the columns that are left out, and of those among them that must be empty.
        self._dropped: set[int] = set()
        self._empty: set[int] = set()
        #: The names of those that `ignore_extra` leaves out here, because they are repeated or "".
        self._unchecked: set[str] = set()
        #: The positions of the ignored columns without a name, until a value in one has been reported.
        self._unnamed: list[int] = []
        #: The line of dashes below the header, if there is one.
        self._ruler: list[str] = []
        self.exclusion = _exclusion_for(header, sample, options)
        if self.exclusion.rules:
            sample, lines = self._without_excluded(sample, lines)
        #: The first line and the cells of each row of the sample.
        self._sample = list(zip(lines, sample, strict=False))
        if header and options.rules.checks_layout:
            sample = self._skip_ruler(sample)
            if options.header is None:
                check_header(header, sample, options)
        labels = self._labels(sample)
        #: The number of cells in a row; 0 until the first row if there are no names.
        self.width = len(labels)
        #: The number of cells that a row must have. Those after it have no names.
        self._least = extent(labels)
        self._kept = [place for place in range(self.width) if place not in self._dropped]
        self.names = check_names(labels, self._dropped)
        self.positional = bool(options.positional) or not self.names
        self.first_names = self._header_starts()
        self._suspects = self.first_names | {"", *self._ruler[:1]}
        #: The cells that still cause a warning about totals, and whether one such as "Total: Account" does.
        self._totals = TOTALS
        self._warns_of_labelled_total = True
        #: The last line that has been compared with the sample, to find out whether it is a total.
        self.labelled_line = 0
        self.types: ColumnTypes | None = None
        self.converters: Converters | None = None
        self._sums: Sums | None = None
        #: The positions in the input of the columns that are converted to numbers.
        self.number_places: list[int] = []
        self._choose_types(sample)
        self._labelled = Labels(sample if options.rules.rejects_labelled_totals else (), self.width, self._sums)
        self._check_sample(sample, lines[1:] if self._ruler else lines)

    def _without_excluded(self, sample: Sequence[list[str]], lines: Sequence[int]) -> tuple[list[list[str]], list[int]]:
        is_kept = [not self.exclusion.matches(row) for row in sample]
        return list(compress(sample, is_kept)), list(compress(lines, is_kept))

    def _skip_ruler(self, sample: Sequence[list[str]]) -> Sequence[list[str]]:
        if sample and max(map(len, sample[0])) > 2 and all(map(_RULER.fullmatch, sample[0])):
            self._ruler = sample[0]
            self.notes.append("ignoring the line of dashes")
            return sample[1:]
        return sample

    def _labels(self, sample: Sequence[list[str]]) -> list[str]:
        """Return the name of every column, including those that are left out."""
        header, options = self._header, self._options
        labels = list(header if options.columns is None else options.columns)
        if header and not extent(header) <= len(labels) <= len(header):
            raise InputRefused(
                f"--columns: {len(labels)} names for {len(header)} columns. The file must have {len(labels)}."
            )
        if labels and options.rules.handles_unnamed_columns:
            self._handle_unnamed(labels, sample)
        # Below a shorter header, a value in the last cell can show that a stray delimiter has shifted its row.
        labels_fit_header = len(labels) <= len(options.columns or header)
        if options.ignore_extra and extent(labels) and labels_fit_header:
            self._drop_ignored(labels)
        return labels

    def _drop_ignored(self, labels: list[str]) -> None:
        """Leave out the ignored columns that have no name of their own. `ColumnMap` leaves out the others."""
        seen: set[str] = set()
        for place, label in enumerate(labels):
            name = label.strip()
            is_row_number = place in self._dropped and place not in self._empty
            if is_row_number or not self._options.left_out([name]):
                continue
            if not name:
                self._unnamed.append(place)
            if not name or folded(name) in seen:
                self._dropped.add(place)
                self._empty.discard(place)
                self._unchecked.add(name)
            seen.add(folded(name))

    def places(self, names: Container[str]) -> list[int]:
        """Return the positions in the input of these columns, and of those that are dropped."""
        named = zip(self._kept, self.names, strict=False)
        return [*(self._dropped - self._empty), *(place for place, name in named if name in names)]

    def _header_starts(self) -> set[str]:
        """Return the cells with which a repeated header can start. Joined files also repeat the byte order mark."""
        names = {row[0] for row in (self._header, self.names) if row}
        if not self._options.rules.finds_header_after_bom:
            return names
        return {form.format(name) for name in names for form in ("{}", "\ufeff{}", '\ufeff"{}"')}

    def _choose_types(self, sample: Sequence[list[str]]) -> None:
        if self.names:
            self._set_types(self.names, sample)
        elif sample:
            first = next(filter(_was_parsed, sample), sample[0])
            self._number_columns(len(first), sample)

    def _check_sample(self, sample: Sequence[list[str]], lines: Sequence[int]) -> None:
        options = self._options
        if options.rules.checks_layout and not options.allow_rejects:
            check_widths(self._least, self.width, sample)
        check_first_rows(sample, lines, options)

    def _handle_unnamed(self, labels: list[str], sample: Sequence[list[str]]) -> None:
        """Drop empty columns and row numbers, and name an index column that holds anything else."""
        labels += [""] * _count_padding(sample, len(labels))
        rows = [row for row in sample if row != self._header]
        for place, label in enumerate(labels):
            if label.strip():
                continue
            cells = [row[place].strip() for row in rows if place < len(row)]
            if not any(cells) or place >= max(len(self._header), extent(labels)):
                self._empty.add(place)
            elif place == 0 and _are_row_numbers(cells):
                self._dropped.add(place)
                self.notes.append("ignoring the row numbers in column 1")
            elif place == 0:
                labels[0] = "index"
        self._dropped |= self._empty
        if self._empty:
            self.notes.append(f"ignoring empty column {listed(str(place + 1) for place in sorted(self._empty))}")

    def _number_columns(self, width: int, sample: Sequence[list[str]]) -> None:
        self.width = self._least = width
        self._kept = list(range(width))
        self._set_types([str(place + 1) for place in self._kept], sample)

    def _set_types(self, names: list[str], sample: Sequence[list[str]]) -> None:
        options = self._options
        self.types = choose_types(options, names, positional=bool(options.positional))
        if self.types is not None and self.types.by_column:
            complete = [row for row in sample if self._least <= len(row) <= self.width]
            rows = [[row[place] for place in self._kept] for row in complete]
            self.converters = Converters(self.types, names, rows, options, self._delimiter if self.width > 1 else "")
            self.notes += self.converters.notes
            regional = self.converters.regional.items()
            numbers = [(self._kept[names.index(name)], one) for name, one in regional if isinstance(one, Numbers)]
            if numbers and options.rules.rejects_doubtful:
                self._sums = Sums(numbers)
                kinds = self.converters.kinds
                self.number_places = [at for at, _ in numbers if not kinds[names[self._kept.index(at)]].is_text]

    def opened(
        self, rows: Iterator[Row | UnreadableRow], notes: list[str], facts: dict[str, object], section: str = ""
    ) -> Opened:
        """Return this grid as an open input, given what its reader has decided."""
        return Opened(
            rows,
            notes + self.notes,
            facts,
            self.names,
            self.positional,
            section,
            converters=self.converters,
            types=self.types,
            exclusion=self.exclusion,
        )

    @property
    def facts(self) -> dict[str, object]:
        """The decisions that identify the import. See `Opened.facts`."""
        options = self._options
        facts: dict[str, object] = {"header": options.has_header, "columns": self.names}
        types = {} if self.types is None else self.types.by_column
        facts |= {"positional": bool(options.positional), "types": types if self.names else options.types}
        if options.exclude_rows:
            facts[EXCLUDE_ROWS] = sorted(set(options.exclude_rows))
        if self._dropped:
            facts["ignored_columns"] = sorted(self._dropped)
        if self._unchecked:
            facts[UNCHECKED] = sorted(self._unchecked)
        if self.converters is not None and self.converters.facts:
            facts["spellings"] = self.converters.facts
        return facts

    def rules(self) -> object:
        """Describe what the header and the sample have decided, beyond the `facts`. See `Sieve`."""
        return self._header, self._ruler, self.width, self._least, sorted(self._empty), self._sums is None

    def state(self) -> object:
        """Describe what a row can still decide for the rows below it, or return None while every row does."""
        sums = 0 if self._sums is None else self._sums.state()
        if sums is None:
            return None
        regional = () if self.converters is None else self.converters.regional.values()
        warned = () if self._totals is TOTALS else sorted(TOTALS - self._totals)
        return sums, warned, self._warns_of_labelled_total, self._unnamed, [vars(one).copy() for one in regional]

    @property
    def comma_places(self) -> set[int]:
        """The positions in the input of the columns that have a decimal comma."""
        if self.converters is None:
            return set()
        commas = {name for name, column in self.converters.regional.items() if column.style == "comma"}
        return {self._kept[place] for place, name, _, _ in self.converters.columns if name in commas}

    def row(self, line: int, cells: list[Any], raw: Sequence[bytes]) -> Row | UnreadableRow | None:
        """Return the row for these cells, or None for a blank or excluded one. `raw` holds its physical lines."""
        if self.exclusion.rules and cells != self._ruler and self.exclusion.takes(line, cells):
            return None
        width = len(cells)
        try:
            if width != self.width or width <= 1 or cells[0] in self._suspects:
                if self._is_blank_or_ruler(cells):
                    return None
                self._check(line, cells)
            if ": " in cells[0] or not TOTALS.isdisjoint(cells):
                self._check_for_total(line, cells)
            elif self._sums is not None and self._sums.is_total(cells):
                raise ValueError(IS_TOTAL)
            return self.converted(line, cells, raw)
        except ValueError as error:
            return UnreadableRow(line, str(error), raw, line + len(raw) - 1)

    def converted(self, line: int, cells: list[Any], raw: Sequence[bytes]) -> Row:
        """Return the row for cells that are known to be data. Raises ValueError."""
        if self._dropped:
            cells = self._without_dropped(cells)
        if self.converters is not None:
            self.converters.convert(cells)
        # The width is already checked. A strict zip would slow down every row.
        value = cells if self.positional else dict(zip(self.names, cells))  # noqa: B905
        return new_row((line, value, raw))

    def rows(self, first_line: int, records: list[list[str]], lines: list[bytes]) -> Iterable[Row | UnreadableRow]:
        """Apply `row` to records of the full width and of one line each. If it would only name the cells, skip it."""
        numbers, raws = count(first_line), [[line] for line in lines]
        first_cells = [cells[0] for cells in records]
        if (
            self.width <= 1
            or self._dropped
            or self.exclusion.rules
            or (self.converters is not None and self.converters.columns)
            or not self._suspects.isdisjoint(first_cells)
            or not self._totals.isdisjoint(chain.from_iterable(records))
            or not TOTALS.isdisjoint(first_cells)
            or (": " in "".join(first_cells) and any(map(is_label, first_cells)))
        ):
            return filter(None, map(self.row, numbers, records, raws, strict=False))
        values = records if self.positional else map(dict, map(zip, repeat(self.names), records))
        return map(new_row, zip(numbers, values, raws, strict=False))

    def has_no_total(self) -> bool:
        """Whether the search for a row that sums up the others has ended without one."""
        return self._sums is None or self._sums.state() == 0

    def add_to_sums(self, rows: Iterable[list[str]]) -> None:
        """Count rows that are known to be data, and whose numbers are in the standard spelling."""
        if self._sums is not None:
            self._sums.add(rows)

    def _is_blank_or_ruler(self, cells: list[str]) -> bool:
        if not cells or cells == self._ruler:
            return True
        # In a grid of one column, a line of spaces is a row.
        return len(cells) == 1 and self._least != 1 and not cells[0].strip()

    def _check(self, line: int, cells: list[str]) -> None:
        """Raise ValueError if the cells are not a row of data."""
        if not self.width:
            self._number_columns(len(cells), ())
        if len(cells) > 1 and not any(cells):
            raise ValueError(EMPTY)
        if not self._least <= len(cells) <= self.width:
            names = f" ({listed(self.names, 60)})" if self.names else ""
            raise ValueError(f"expected {self._least} cells{names}, found {len(cells)}")
        if cells[0] in self.first_names:
            first = cells[0][1:].strip('"') if cells[0].startswith("\ufeff") else cells[0]
            if any(row in (self._header, self.names) for row in (cells, [first, *cells[1:]])):
                raise ValueError(REPEATED_HEADER)

    def _check_for_total(self, line: int, cells: list[str]) -> None:
        """Raise ValueError if a row is a total. Warn if it only has a word for totals."""
        # The sums must not include this row yet.
        is_labelled = self._labelled.is_total(cells)
        if has_label(cells):
            self.labelled_line = line
        if self._sums is not None and self._sums.is_total(cells):
            raise ValueError(IS_TOTAL)
        if is_labelled:
            raise ValueError(IS_LABELLED_TOTAL)
        if not self._totals.isdisjoint(cells) or self._warns_of_label(cells[0]):
            self._warn_of_totals(line, cells)

    def _warns_of_label(self, cell: str) -> bool:
        return self._warns_of_labelled_total and LABELLED_TOTAL.match(cell) is not None

    def _warn_of_totals(self, line: int, cells: list[str]) -> None:
        """Warn of a row with a word for totals, once for each word, so that an opening balance hides no closing one."""
        place = next((place for place, cell in enumerate(cells) if cell in self._totals), None)
        if place is None:
            self._warns_of_labelled_total = False
            rule = Rule.of(0, f"{cells[0].partition(':')[0]}: *")
        else:
            self._totals = self._totals.difference(cells)
            rule = Rule.of(place, cells[place])
        matched = [number for number, row in self._sample if rule.matches(row)]
        others = [str(number) for number in matched if number != line]
        such_as = f", including those in lines {listed(others, 100)}" if others else ""
        self._options.warn(
            f"line {line} has the cell {shorten(cells[rule.place])!r} and may hold totals. It is read like any row."
            f"{LEAVE_OUT}{such_as}, use {self.exclusion.option_for(rule)}"
        )

    def _without_dropped(self, cells: list[str]) -> list[str]:
        for place in self._empty:
            if place < len(cells) and cells[place].strip():
                raise ValueError(f"column {place + 1} has a value but no name")
        for place in self._unnamed:
            if place < len(cells) and cells[place].strip():
                self._options.warn(UNNAMED)
                self._unnamed = []
                break
        kept = [cells[place] for place in self._kept]
        if self._unchecked and not any(kept):
            raise ValueError(EMPTY)
        return kept


def _was_parsed(row: list[str]) -> bool:
    """Return False for a line that could not be parsed, which is in the sample as one cell with a quote."""
    return len(row) > 1 or '"' not in row[0]


def _count_padding(sample: Sequence[list[str]], width: int) -> int:
    """Return the number of empty cells that most rows have beyond the header's width."""
    padded_widths = [len(row) for row in sample if len(row) > width >= extent(row)]
    if 2 * len(padded_widths) > len(sample):
        return min(padded_widths) - width
    return 0


def _are_row_numbers(cells: list[str]) -> bool:
    """Return whether the cells count up from 0 or 1."""
    if cells[0] not in ("0", "1"):
        return False
    return all(cell == str(number) for number, cell in enumerate(cells, int(cells[0])))


def _exclusion_for(header: list[str], sample: Sequence[list[str]], options: ReaderOptions) -> Exclusion:
    """Find the columns that the rules of --exclude-rows name. Raises InputRefused."""
    names = header if options.columns is None else options.columns
    width = extent(names) or max(map(len, sample), default=0)
    # An empty file has no columns that a rule could name.
    return Exclusion(options.exclude_rows if width else (), names, width)
