"""The progress bar of a map."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sized
from contextlib import contextmanager


@contextmanager
def progress_bar(name: str, items: object, *, is_shown: bool) -> Iterator[Callable[[int, int | None], None]]:
    """Provide a function that shows the number of ended jobs on stderr, and their total once it is known."""
    if not is_shown:
        yield lambda ended, total: None
        return
    from rich import progress
    from rich.console import Console

    columns = (
        progress.TextColumn("{task.description}", markup=False),
        progress.BarColumn(),
        progress.MofNCompleteColumn(),
        progress.TimeElapsedColumn(),
        progress.TimeRemainingColumn(),
    )
    # Redirected output is printed above the bar, on stderr, so a piped stdout must be left alone.
    with progress.Progress(*columns, console=Console(stderr=True), redirect_stdout=sys.stdout.isatty()) as bar:
        task = bar.add_task(name, total=len(items) if isinstance(items, Sized) else None)
        yield lambda ended, total: bar.update(task, completed=ended, total=total)
