"""Decides which columns of a table share a line on a terminal, and how wide they are."""

from __future__ import annotations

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
    widths = {at: width for at, width in enumerate(needed) if width and not columns[at].optional}
    moved: list[int] = []
    shrunk: list[int] = []

    def free() -> int:
        return line_width - sum(widths.values()) - GAP * (len(widths) - 1)

    def is_text(at: int) -> bool:
        return not columns[at].right and (not columns[at].fixed or needed[at] > line_width * 2 // 3)

    for at in sorted(filter(is_text, widths), key=lambda at: (-needed[at], -at)):
        if free() >= 0:
            break
        if at == 0 or columns[at].wrap:
            widths[at] = min(needed[at], max(columns[at].min_width, len(columns[at].title)))
            shrunk.append(at)
        else:
            del widths[at]
            moved.append(at)
    while free() < 0 and len(widths) > 1:
        moved.append(widths.popitem()[0])
    if 0 in shrunk and not columns[0].wrap:
        widths[0] = min(needed[0], widths[0] + free())
    for _, at in sorted(((column.optional, at) for at, column in enumerate(columns) if column.optional), reverse=True):
        if len(moved) > 1 or needed[at] + GAP > free():
            break
        widths[at] = needed[at]
    while free() > 0 and (narrow := [at for at in shrunk if at in widths and widths[at] < needed[at]]):
        widths[min(narrow, key=widths.__getitem__)] += 1
    return Layout(dict(sorted(widths.items())), sorted(moved))
