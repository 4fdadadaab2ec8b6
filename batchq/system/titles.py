"""Sets the process titles that ps shows on Linux, if setproctitle is installed (the `title` extra)."""

import sys
from functools import cache
from types import ModuleType


@cache
def _library() -> ModuleType | None:
    if sys.platform == "darwin":
        # There, setting a title after a fork can crash the process.
        return None
    try:
        import setproctitle
    except ImportError:
        return None
    library: ModuleType = setproctitle
    return library


class Title:
    """A process title of the form `batchq: role: activity`. Does nothing without setproctitle."""

    def __init__(self, role: str) -> None:
        self._role = role
        self._activity = ""

    def say(self, activity: str) -> None:
        """Set the activity in the title, if it has changed."""
        if activity != self._activity and (library := _library()) is not None:
            self._activity = activity
            library.setproctitle(f"batchq: {self._role}: {activity}")
            # On Linux, the title also becomes the process's name. Python miscounts its threads if that has a space.
            library.setthreadtitle("batchq")
