"""Sets the process titles that ps shows, if setproctitle is installed (the `title` extra)."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache


@cache
def _setter() -> Callable[[str], None] | None:
    try:
        from setproctitle import setproctitle
    except ImportError:
        return None
    setter: Callable[[str], None] = setproctitle
    return setter


class Title:
    """A process title of the form `batchq: role: activity`. Does nothing without setproctitle."""

    def __init__(self, role: str) -> None:
        self._role = role
        self._activity = ""

    def say(self, activity: str) -> None:
        """Set the activity in the title, if it has changed."""
        if activity != self._activity and (set_title := _setter()) is not None:
            self._activity = activity
            set_title(f"batchq: {self._role}: {activity}")
