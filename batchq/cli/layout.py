"""Decides which columns of a table share a line on a terminal, and how wide they are."""

from collections.abc import Sequence
from typing import NamedTuple

#: The number of spaces between columns.
GAP = 2


class Column(NamedTuple):
    """One column of a table.

    If a row is too wide for the terminal, its longest texts move to a second line, with their titles. A text in the
    first column moves to a line above the row instead.
    """

    title: str
    #: Align to the right, for numbers.
    right: bool = False
    #: Move other texts first. For ids, states and times.
    fixed: bool = False
    #: Wrap inside the column instead of moving.
    wrap: bool = False
    #: An optional column is left out if it does not fit, the lowest number first. 0 means that it is required.
    optional: int = 0
    #: How narrow the first column, or one that wraps, may become.
    min_width: int = 10


class Layout(NamedTuple):
    #: The widths of the columns on a row's first line, by position.
    widths: dict[int, int]
    #: The positions of the columns that follow on further lines.
    moved: list[int]


def lay_out(columns: Sequence[Column], needed: Sequence[int], line_width: int) -> Layout:
    """Fit the columns into a line. `needed` has the width of each column's longest cell or title."""
    line = _Line(columns, needed, line_width)
    line.make_room()
    line.restore_first_column()
    line.add_optional_columns()
    line.share_free_space()
    return Layout(dict(sorted(line.widths.items())), sorted(line.moved))


class _Line:
    """A layout in progress. It starts with every required column at its full width."""

    def __init__(self, columns: Sequence[Column], needed: Sequence[int], width: int) -> None:
        self._columns = columns
        self._needed = needed
        self._width = width
        self._shrunk: list[int] = []
        filled = [at for at, cell in enumerate(needed) if cell]
        self.widths = {at: needed[at] for at in filled if not columns[at].optional}
        self.moved: list[int] = []

    def _free(self) -> int:
        return self._width - sum(self.widths.values()) - GAP * (len(self.widths) - 1)

    def _is_text(self, at: int) -> bool:
        column = self._columns[at]
        return not column.right and (not column.fixed or self._needed[at] > self._width * 2 // 3)

    def make_room(self) -> None:
        """Shrink or move the text columns, widest first. If that is not enough, move the last columns."""
        for at in sorted(filter(self._is_text, self.widths), key=lambda at: (-self._needed[at], -at)):
            if self._free() >= 0:
                break
            column = self._columns[at]
            if at == 0 or column.wrap:
                self.widths[at] = min(self._needed[at], max(column.min_width, len(column.title)))
                self._shrunk.append(at)
            else:
                del self.widths[at]
                self.moved.append(at)
        while self._free() < 0 and len(self.widths) > 1:
            self.moved.append(self.widths.popitem()[0])

    def restore_first_column(self) -> None:
        if 0 in self._shrunk and not self._columns[0].wrap:
            self.widths[0] = min(self._needed[0], self.widths[0] + self._free())

    def add_optional_columns(self) -> None:
        optional = [(column.optional, at) for at, column in enumerate(self._columns) if column.optional]
        for _, at in sorted(optional, reverse=True):
            if len(self.moved) > 1 or self._needed[at] + GAP > self._free():
                break
            self.widths[at] = self._needed[at]

    def share_free_space(self) -> None:
        """Widen the shrunk columns, narrowest first."""
        while self._free() > 0:
            shown = [at for at in self._shrunk if at in self.widths]
            narrow = [at for at in shown if self.widths[at] < self._needed[at]]
            if not narrow:
                break
            self.widths[min(narrow, key=self.widths.__getitem__)] += 1
