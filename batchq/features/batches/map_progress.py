"""The progress bar of a map."""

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
    console = Console(stderr=True)
    if in_notebook := console.is_jupyter:
        # Rich's own notebook display needs ipywidgets, but a cell's output also understands carriage returns.
        console = Console(stderr=True, force_jupyter=False, force_terminal=True, force_interactive=True)
    # Redirected output is printed above the bar, on stderr, so a piped stdout must be left alone.
    with progress.Progress(
        *columns, console=console, redirect_stdout=sys.stdout.isatty(), redirect_stderr=not in_notebook
    ) as bar:
        task = bar.add_task(name, total=len(items) if isinstance(items, Sized) else None)
        yield lambda ended, total: bar.update(task, completed=ended, total=total)
