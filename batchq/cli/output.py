"""Command output on stdout: JSON for programs, aligned columns for pipes, and tables on a terminal.

Text from jobs is escaped, so that a payload cannot control the terminal. JSON is UTF-8 in every locale.
"""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from batchq.cli.exits import OutputFailed
from batchq.core.text import escape_controls, utf8
from batchq.core.text import span as span

#: The minimum terminal width for a fitted table. Narrower terminals get plain columns.
MIN_TABLE_WIDTH = 40


class Column(NamedTuple):
    """One column of a table. Numbers are right-aligned and never truncated.

    Text that does not fit is truncated to keep each row on one line. Pipes and --json get the full text.
    """

    title: str
    right: bool = False
    #: Never truncate. For values that users copy.
    whole: bool = False
    #: Wrap instead of truncating. For sentences, and values that are shown nowhere else.
    fold: bool = False
    #: The order in which columns are dropped if space is short, lowest first. 0 means never.
    spare: int = 0
    #: The width to which this column may shrink before other columns are dropped.
    least: int = 10


#: The gap between columns, and the same as rich padding.
_GAP = 2
_PADDING = (0, _GAP, 0, 0)


def fit(columns: Sequence[Column], widths: Sequence[int], room: int) -> list[int]:
    """Return the width of each column, or 0 for a dropped one. `widths` are the widths of their contents.

    Optional columns are dropped, lowest `spare` first, until the others have their minimum width. Then the widest text
    shrinks first. The total only exceeds `room` if the columns that cannot be truncated do.
    """
    wanted = list(widths)
    fixed = [column.right or column.whole for column in columns]
    low = [
        width if is_fixed else min(width, max(column.least, len(column.title)))
        for column, width, is_fixed in zip(columns, widths, fixed, strict=True)
    ]
    last = [width if is_fixed else min(width, 1) for width, is_fixed in zip(widths, fixed, strict=True)]
    for _, at in sorted((column.spare, at) for at, column in enumerate(columns) if column.spare):
        if _total_width(low) <= room:
            break
        low[at] = wanted[at] = last[at] = 0
    for least in (low, last):
        while _total_width(wanted) > room and (wide := [at for at in range(len(wanted)) if wanted[at] > least[at]]):
            wanted[max(wide, key=lambda at: wanted[at])] -= 1
    return wanted


def _total_width(widths: Sequence[int]) -> int:
    return sum(widths) + _GAP * (sum(map(bool, widths)) - 1)


def on_terminal() -> bool:
    """Return whether stdout is a terminal."""
    return sys.stdout is not None and sys.stdout.isatty()


def write_whole_frames() -> None:
    """Turn off line buffering, so that a frame appears at the next flush without flickering."""
    reconfigure = getattr(sys.stdout, "reconfigure", None)
    if reconfigure is not None:
        reconfigure(line_buffering=False)


def write(text: str, *, control: str = "") -> None:
    """Write text to stdout with its control characters escaped, after the terminal sequence `control`.

    Raises OutputFailed, or BrokenPipeError if the reader has closed the pipe.
    """
    if sys.stdout is None:
        raise OutputFailed("stdout is closed: cannot write the output")
    try:
        sys.stdout.write(control + escape_controls(text))
    except BrokenPipeError:
        raise
    except OSError as error:
        raise OutputFailed(f"stdout: {error.strerror}") from error


def json_line(value: Any, *, indent: bool = True) -> None:
    """Write a JSON value and a newline. It is indented on a terminal, unless `indent` is false."""
    from batchq.core.json import orjson

    if sys.stdout is None:
        raise OutputFailed("stdout is closed: cannot write the output")
    option = orjson.OPT_APPEND_NEWLINE | (orjson.OPT_INDENT_2 if on_terminal() and indent else 0)
    try:
        line = orjson.dumps(value, option=option)
    except TypeError:
        line = orjson.dumps(_all_utf8(value), option=option)
    if not line.isascii():
        # JSON allows raw C1 controls, but some terminals act on them.
        line = re.sub(rb"\xc2[\x80-\x9f]", lambda found: b"\\u%04x" % found[0][1], line)
    try:
        sys.stdout.flush()
        sys.stdout.buffer.write(line)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise OutputFailed(f"stdout: {error.strerror}") from error


def _all_utf8(value: Any) -> Any:
    if isinstance(value, str):
        return utf8(value)
    if isinstance(value, dict):
        return {_all_utf8(key): _all_utf8(one) for key, one in value.items()}
    return [_all_utf8(one) for one in value] if isinstance(value, list | tuple) else value


class OutputTable:
    """A table that is printed a page at a time, so that any number of rows uses constant memory.

    Plain columns take their widths from the first page, and can only grow.
    """

    def __init__(self, *columns: Column) -> None:
        self._columns = columns
        self._widths = [len(column.title) for column in columns]
        #: The columns that fit the terminal, as decided by the first page.
        self._kept: set[int] | None = None
        self._has_header = False

    def page(self, rows: Iterable[Sequence[str]]) -> None:
        """Print the rows, preceded by the headings on the first page."""
        cells = [[clean(cell) for cell in row] for row in rows]
        room = shutil.get_terminal_size().columns
        widths = self._fits(cells, room) if on_terminal() and room >= MIN_TABLE_WIDTH else None
        if widths is None:
            self._plain(cells)
        else:
            self._rich(cells, widths)
        self._has_header = True

    def _plain(self, rows: list[list[str]]) -> None:
        for row in rows:
            self._widths = [max(width, len(cell)) for width, cell in zip(self._widths, row, strict=True)]
        titles = [] if self._has_header else [[column.title for column in self._columns]]
        for row in titles + rows:
            cells = [
                cell.rjust(width) if column.right else cell.ljust(width)
                for cell, width, column in zip(row, self._widths, self._columns, strict=True)
            ]
            write("  ".join(cells).rstrip() + "\n")

    def _fits(self, rows: list[list[str]], room: int) -> list[int] | None:
        """Return the width of each column, or None if the columns that cannot be truncated do not fit."""
        from rich.cells import cell_len

        need = [
            max([len(column.title), *(cell_len(row[at]) for row in rows)])
            if self._kept is None or at in self._kept
            else 0
            for at, column in enumerate(self._columns)
        ]
        widths = fit(self._columns, need, room)
        return widths if _total_width(widths) <= room else None

    def _rich(self, rows: list[list[str]], widths: list[int]) -> None:
        from rich.console import Console
        from rich.table import Table as RichTable
        from rich.text import Text

        self._kept = {at for at, width in enumerate(widths) if width}
        table = RichTable(
            box=None, pad_edge=False, show_header=not self._has_header, header_style="bold", padding=_PADDING
        )
        for at in sorted(self._kept):
            column = self._columns[at]
            table.add_column(
                column.title,
                justify="right" if column.right else "left",
                width=widths[at],
                overflow="fold" if column.fold else "ellipsis",
                no_wrap=not column.fold,
            )
        for row in rows:
            table.add_row(*(Text(row[at], style=_STYLES.get(row[at], "")) for at in sorted(self._kept)))
        Console(file=sys.stdout, highlight=False, markup=False, emoji=False).print(table)


#: Words that a terminal shows in colour.
_STYLES = {
    "dead": "red",
    "failed": "red",
    "FAIL": "bold red",
    "paused": "yellow",
    "WARN": "yellow",
    "active": "cyan",
    "completed": "green",
    "ok": "green",
}


def fields(pairs: Iterable[tuple[str, str]]) -> None:
    """Print `name  value` lines with the values aligned."""
    known = [(name, clean(value)) for name, value in pairs]
    width = max((len(name) for name, _ in known), default=0)
    for name, value in known:
        write(f"{name.ljust(width)}  {value}\n".replace("  \n", "\n"))


def clean(text: str) -> str:
    """Escape all unprintable characters."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode("ascii") for c in text)


def shorten(text: str, width: int) -> str:
    """Return the first line of the text, truncated to `width`."""
    line = text.strip().partition("\n")[0]
    return line if len(line) <= width else line[: width - 1] + "…"


def precise_span(ms: float) -> str:
    """Format a run time, which may be far below a millisecond."""
    return f"{ms:.2g}ms" if 0.001 <= ms < 9.95 else span(round(ms), tenths=True)


def named(kind: str, version: str) -> str:
    """Format a store's kind and version, omitting the kind if the version already starts with it."""
    return version if version.startswith(kind) else f"{kind} {version}"


def when(ms: int) -> str:
    """Format a time in this machine's time zone, with its UTC offset."""
    try:
        return datetime.fromtimestamp(ms / 1000).astimezone().isoformat(sep=" ", timespec="milliseconds")
    except (ValueError, OverflowError, OSError):
        return f"{ms} ms"
