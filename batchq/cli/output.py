"""Command output on stdout: JSON for programs, aligned columns for pipes, and tables on a terminal.

Text from jobs is escaped, so that a payload cannot control the terminal. JSON is UTF-8 in every locale.
"""

import re
import shutil
import sys
import textwrap
from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

from batchq.cli.exits import OutputFailed, raise_if_pipe_closed
from batchq.cli.layout import GAP, Layout, lay_out
from batchq.cli.layout import Column as Column
from batchq.core.util.json import orjson
from batchq.core.util.text import escape_controls, utf8
from batchq.core.util.text import span as span

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

#: Narrower terminals get the same table as a pipe.
MIN_TABLE_WIDTH = 40
#: A terminal shows this many characters of a text that has moved to a second line.
MAX_MOVED_LENGTH = 600
#: In a pipe, a longer cell does not widen its column for the other rows.
MAX_PADDED_WIDTH = 100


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
    except OSError as error:
        raise_if_pipe_closed(error)
        raise OutputFailed(f"stdout: {error.strerror}") from error


def json_line(value: Any, *, indent: bool = True) -> None:
    """Write a JSON value and a newline. It is indented on a terminal, unless `indent` is false."""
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
    except OSError as error:
        raise_if_pipe_closed(error)
        raise OutputFailed(f"stdout: {error.strerror}") from error


def _all_utf8(value: Any) -> Any:
    if isinstance(value, str):
        return utf8(value)
    if isinstance(value, dict):
        return {_all_utf8(key): _all_utf8(item) for key, item in value.items()}
    return [_all_utf8(item) for item in value] if isinstance(value, list | tuple) else value


class OutputTable:
    """A table that is printed a page at a time, so that any number of rows uses constant memory.

    A pipe gets one line per row, with every cell in full. See `Column` for terminals. Columns never get narrower.
    """

    def __init__(self, *columns: Column) -> None:
        self._columns = columns
        self._widths = [len(column.title) for column in columns]
        #: The positions of the columns whose titles were printed last.
        self._header: list[int] = []

    def page(self, rows: Iterable[Sequence[str]]) -> None:
        """Print the rows, after the titles if this is the first page or the columns have changed."""
        cells = [list(map(clean, row)) for row in rows]
        if (console := _console()) is None:
            self._write_plain(cells)
            return
        layout = self._lay_out(cells, console.width)
        lines = [line for row in cells for line in self._lines(row, layout, console)]
        if self._header != list(layout.widths):
            self._header = list(layout.widths)
            [header] = self._lines([column.title for column in self._columns], layout._replace(moved=[]), console)
            header.stylize("bold")
            lines.insert(0, header)
        for line in lines:
            console.print(line, soft_wrap=True)

    def heights(self, rows: Iterable[Sequence[str]]) -> list[int]:
        """Return the number of lines that each row would take."""
        cells = [list(map(clean, row)) for row in rows]
        if (console := _console()) is None:
            return [1] * len(cells)
        layout = self._lay_out(cells, console.width)
        return [len(self._lines(row, layout, console)) for row in cells]

    def _write_plain(self, rows: list[list[str]]) -> None:
        for row in rows:
            pairs = zip(self._widths, row, strict=True)
            self._widths = [max(width, min(len(cell), MAX_PADDED_WIDTH)) for width, cell in pairs]
        titles = [] if self._header else [[column.title for column in self._columns]]
        self._header = list(range(len(self._columns)))
        for row in titles + rows:
            cells = [
                cell.rjust(width) if column.right else cell.ljust(width)
                for cell, width, column in zip(row, self._widths, self._columns, strict=True)
            ]
            write((" " * GAP).join(cells).rstrip() + "\n")

    def _lay_out(self, rows: list[list[str]], line_width: int) -> Layout:
        from rich.cells import cell_len

        for row in rows:
            self._widths = [max(width, cell_len(cell)) for width, cell in zip(self._widths, row, strict=True)]
        return lay_out(self._columns, self._widths, line_width)

    def _lines(self, row: Sequence[str], layout: Layout, console: Console) -> list[Text]:
        """Return the lines of one row on a terminal."""
        from rich.text import Text

        lines: list[Text] = []
        parts: dict[int, list[Text]] = {}
        for at, width in layout.widths.items():
            cell = Text.assemble((row[at], _STYLES.get(row[at], "")))
            if cell.cell_len <= width:
                parts[at] = [cell]
            elif self._columns[at].wrap:
                parts[at] = list(cell.wrap(console, width))
            else:
                lines.append(cell)
                parts[at] = []
        for cells in zip_longest(*parts.values()):
            line = Text()
            for (at, width), part in zip(layout.widths.items(), cells, strict=True):
                padded = part or Text()
                padded.align("right" if self._columns[at].right else "left", width)
                line += padded + " " * GAP
            lines.append(line)
        lines += self._moved_lines(row, layout.moved, console)
        for line in lines:
            line.rstrip()
        return list(filter(None, lines))

    def _moved_lines(self, row: Sequence[str], moved: list[int], console: Console) -> list[Text]:
        """Return indented `title: text` pairs. Short ones share a line, and long ones wrap."""
        from rich.text import Text

        width, lines = console.width - GAP, list[Text]()
        for at in moved:
            if row[at] in ("", "-"):
                continue
            column = self._columns[at]
            label = f"{column.title.lower()}: " if column.title else ""
            text = row[at] if column.wrap else shorten(row[at], MAX_MOVED_LENGTH)
            pair = Text.assemble((label, "dim"), (text, _STYLES.get(text, "")))
            if lines and lines[-1].cell_len + GAP + pair.cell_len <= width:
                lines[-1] += Text(" " * GAP) + pair
            else:
                lines += pair.wrap(console, width)
        return [Text(" " * GAP) + line for line in lines]


def _console() -> Console | None:
    """Return None unless stdout is a terminal that is wide enough for a table."""
    size = shutil.get_terminal_size()
    if not on_terminal() or size.columns < MIN_TABLE_WIDTH:
        return None
    from rich.console import Console

    return Console(file=sys.stdout, width=size.columns, height=size.lines, highlight=False, markup=False, emoji=False)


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
    cleaned = [(name, clean(value)) for name, value in pairs]
    width = max((len(name) for name, _ in cleaned), default=0)
    for name, value in cleaned:
        gap = "  " if value else ""
        write_wrapped(name.ljust(width) + gap, value)


def write_wrapped(label: str, text: str) -> None:
    """Write a label and a text as one line. On a terminal, the text wraps between words, beside the label."""
    lines = [clean(text)]
    if on_terminal() and (room := shutil.get_terminal_size().columns - len(label)) >= MIN_TABLE_WIDTH:
        lines = textwrap.wrap(lines[0], room, break_long_words=False, break_on_hyphens=False)
    write(label + f"\n{' ' * len(label)}".join(lines) + "\n")


def clean(text: str) -> str:
    """Escape all unprintable characters."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode("ascii") for c in text)


def first_line(text: str) -> str:
    return text.strip().partition("\n")[0]


def shorten(text: str, width: int) -> str:
    """Return the first line of the text, truncated to `width`."""
    line = first_line(text)
    return line if len(line) <= width else line[: width - 1] + "…"


def precise_span(ms: float) -> str:
    """Format a run time, which may be far below a millisecond."""
    return f"{ms:.2g}ms" if 0.001 <= ms < 9.95 else span(round(ms), tenths=True)


def store_version(kind: str, version: str) -> str:
    """Format a store's kind and version, omitting the kind if the version already starts with it."""
    return version if version.startswith(kind) else f"{kind} {version}"


def when(ms: int) -> str:
    """Format a time in this machine's time zone, with its UTC offset."""
    try:
        return datetime.fromtimestamp(ms / 1000).astimezone().isoformat(sep=" ", timespec="milliseconds")
    except ValueError, OverflowError, OSError:
        return f"{ms} ms"
