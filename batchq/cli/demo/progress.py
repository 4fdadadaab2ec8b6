"""Shows the demo's progress on stderr: bars on a terminal, and periodic lines elsewhere."""

import sys
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Protocol

from batchq.cli.exits import say

if TYPE_CHECKING:
    from rich.progress import TaskID

#: The interval between lines when stderr is not a terminal.
LINE_S = 1.0


class ProgressDisplay(Protocol):
    def say(self, message: str) -> None:
        """Print a message."""
        ...

    def look(self, stats: dict[str, Any]) -> None:
        """Show the progress in `stats`, which comes from `app.stats()`."""
        ...

    def close(self) -> None:
        """Stop the display. Safe to call twice."""
        ...


def chosen(kinds: Sequence[str]) -> ProgressDisplay:
    """Return progress bars if stderr is a terminal, and otherwise plain lines."""
    return Bars(kinds) if sys.stderr is not None and sys.stderr.isatty() else DemoLines(kinds)


def silent() -> ProgressDisplay:
    return _Silent()


class _Silent:
    def say(self, message: str) -> None:
        pass

    def look(self, stats: dict[str, Any]) -> None:
        pass

    def close(self) -> None:
        pass


class DemoLines(_Silent):
    """Prints a line such as `2.0s  import 1200/5000  webhooks 87/300 ...` each second, and at the end."""

    def __init__(self, kinds: Sequence[str]) -> None:
        self._kinds = kinds
        self._began = time.monotonic()
        self._next = 0.0
        #: The latest line, and the last one that was printed.
        self._line = self._printed = ""

    def say(self, message: str) -> None:
        say(message)

    def look(self, stats: dict[str, Any]) -> None:
        parts = [f"{name} {_ended(queue)}/{_enqueued(queue)}" for name, queue in _queues(stats, self._kinds)]
        self._line = "  ".join(parts)
        if time.monotonic() >= self._next:
            self._print_line()

    def close(self) -> None:
        self._print_line()

    def _print_line(self) -> None:
        if self._line != self._printed:
            now = time.monotonic()
            self._next, self._printed = now + LINE_S, self._line
            say(f"{now - self._began:5.1f}s  {self._line}")


class Bars:
    """Shows one bar for each kind of job, with its numbers of retries and crashes."""

    def __init__(self, kinds: Sequence[str]) -> None:
        from rich.console import Console
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

        self._progress = Progress(
            TextColumn("{task.description:<9}"),
            BarColumn(bar_width=30),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TextColumn("{task.fields[note]}", style="dim"),
            console=Console(stderr=True, highlight=False),
        )
        self._kinds = kinds
        self._bars: dict[str, TaskID] = {}
        self._open = False

    def say(self, message: str) -> None:
        self._progress.console.print(message, markup=False, soft_wrap=True)

    def look(self, stats: dict[str, Any]) -> None:
        if not self._open:
            self._progress.start()
            self._open = True
        for name, queue in _queues(stats, self._kinds):
            if name not in self._bars:
                self._bars[name] = self._progress.add_task(name, total=_enqueued(queue), note="")
            self._progress.update(
                self._bars[name], total=_enqueued(queue), completed=_ended(queue), note=_note(queue["totals"])
            )

    def close(self) -> None:
        if self._open:
            self._progress.stop()
            self._open = False


def _queues(stats: dict[str, Any], kinds: Sequence[str]) -> list[tuple[str, dict[str, Any]]]:
    """Return the existing queues in the order of `kinds`. There are none while the store is unavailable."""
    return [(name, stats["queues"][name]) for name in kinds if name in stats["queues"]]


def _ended(queue: dict[str, Any]) -> int:
    return int(queue["totals"]["completed"] + queue["totals"]["dead"])


def _enqueued(queue: dict[str, Any]) -> int:
    return int(queue["totals"]["enqueued"])


def _note(totals: dict[str, int]) -> str:
    return "  ".join(f"{totals[name]} {name}" for name in ("retried", "crashed", "dead") if totals[name])
