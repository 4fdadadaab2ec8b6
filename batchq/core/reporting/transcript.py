"""The last lines that a job has printed or logged.

Carriage returns and cursor movements overwrite earlier text, as on a terminal, and colors are removed. A line that was
drawn after a carriage return is a progress bar. Bars have their own limit, so that they displace no other line.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from batchq.core.reporting.excerpts import ELLIPSIS, shorten_text
from batchq.core.reporting.masking import mask_text

#: The limits of a run's log, without its progress bars.
MAX_LINES, MAX_BYTES = 20, 2048
MAX_BARS, MAX_BAR_CHARS = 3, 160
#: How far the cursor can move.
_HEIGHT = 50
#: Only this much of the end of one write is examined.
_MAX_WRITE_BYTES = 64 << 10

_ESCAPE = rb"\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\)"
_ESCAPES, _CONTROLS = re.compile(_ESCAPE), re.compile(rb"([\n\r\x08]|%b)" % _ESCAPE)
_MOVEMENT = re.compile(rb"\x1b\[(\d{0,4})([ABEFGJK])")
_FIRST_WORD = re.compile(rb'^[^\s"<>]*')


class _Line(NamedTuple):
    text: bytes
    is_bar: bool = False


class Transcript:
    """Takes no lock, because a handler may fork. Threads that write at once can lose text, but cause no error."""

    __slots__ = ("_above", "_bar", "_below", "_overwrites", "_text")

    def __init__(self) -> None:
        self._above: list[_Line] = []
        self._below: list[_Line] = []
        #: The cursor's line consists of a bar and the text that later writes have added. Either may be empty.
        self._bar = self._text = b""
        #: Whether the cursor is at the start of its line.
        self._overwrites = False

    def write(self, data: bytes) -> None:
        """Add what was written to a stream."""
        is_bar = False
        for position, part in enumerate(_CONTROLS.split(_tail(data, _MAX_WRITE_BYTES))):
            if part == b"\n":
                self._move_down()
                is_bar = False
            elif part == b"\r":
                self._overwrites = is_bar = True
            elif position % 2:
                self._control(part)
            elif part:
                self._add(part, is_bar=is_bar)

    def log(self, data: bytes) -> None:
        """Add a log record above the cursor's line. It cannot overwrite anything."""
        lines = _ESCAPES.sub(b"", _tail(data, _MAX_WRITE_BYTES)).splitlines()
        self._above += (_Line(line[-MAX_BYTES - 1 :]) for line in lines)
        self._scroll()

    def lines(self) -> list[str]:
        """Return the last lines, with credentials masked."""
        lines = _last([*self._above, *self._current(), *self._below])
        shown, room = [], MAX_BYTES
        for text, is_bar in reversed(lines):
            if is_bar:
                shown.append(shorten_text(_decode(_tail(text, MAX_BYTES)).rstrip(), MAX_BAR_CHARS))
            elif room > 0:
                shown.append(_decode(_tail(text, room)))
                room -= len(text) + 1
        return shown[::-1]

    def _add(self, text: bytes, *, is_bar: bool) -> None:
        if self._overwrites:
            self._bar, self._text, self._overwrites = b"", b"", False
        # One byte more than the limit shows that the line was cut.
        if is_bar:
            self._bar = (self._bar + text)[-MAX_BYTES - 1 :]
        else:
            self._text = (self._text + text)[-MAX_BYTES - 1 :]

    def _control(self, code: bytes) -> None:
        if code == b"\x08":
            self._text = self._text[:-1]
        if (match := _MOVEMENT.fullmatch(code)) is None:
            return
        number, command = int(match[1] or 0), match[2]
        if command in b"ABEF":
            for _ in range(min(number or 1, _HEIGHT)):
                self._move_up() if command in b"AF" else self._move_down()
        elif command == b"G":
            self._overwrites = number <= 1
        elif command == b"J":
            self._below = []
        elif number or self._overwrites:
            self._bar = self._text = b""

    def _current(self) -> list[_Line]:
        """Return the line that is being written. A message that follows a bar gets a line of its own."""
        bar = [_Line(self._bar, is_bar=True)] if self._bar else []
        return [*bar, _Line(self._text)] if self._text or not bar else bar

    def _move_down(self) -> None:
        self._above += self._current()
        following, self._below = self._below[:1], self._below[1:]
        self._enter(following)
        self._scroll()

    def _move_up(self) -> None:
        if previous := self._above[-1:]:
            del self._above[-1:]
            self._below = [*self._current(), *self._below[:_HEIGHT]]
            self._enter(previous)

    def _enter(self, lines: Sequence[_Line]) -> None:
        text, is_bar = lines[0] if lines else (b"", False)
        self._bar, self._text = (text, b"") if is_bar else (b"", text)
        # Text that follows a bar must not replace it.
        self._overwrites = not is_bar

    def _scroll(self) -> None:
        if len(self._above) > 3 * _HEIGHT:
            self._above[:-_HEIGHT] = _last(self._above[:-_HEIGHT])


def _last(lines: Sequence[_Line]) -> list[_Line]:
    """Return the last bars and the last other lines, without blank ones."""
    kept, room = [], {True: MAX_BARS, False: MAX_LINES}
    for line in reversed(lines):
        if room[line.is_bar] and line.text.strip():
            room[line.is_bar] -= 1
            kept.append(line)
    return kept[::-1]


def _tail(text: bytes, size: int) -> bytes:
    """Drop a word that was cut. If it is the end of a URL, its credentials would not be recognized."""
    return text if len(text) <= size else _FIRST_WORD.sub(ELLIPSIS.encode(), text[-size:])


def _decode(text: bytes) -> str:
    return mask_text(text.decode(errors="replace"))
