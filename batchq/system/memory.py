"""Makes the kernel's OOM killer prefer workers to their master, and detects whether it has killed one."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

#: Added to a worker's oom_score_adj. 100 points correspond to a tenth of all memory.
WORKER_OOM_OFFSET = 200
HIGHEST = 1000

_KILLS = re.compile(r"^oom_kill (\d+)$", re.MULTILINE)


def raise_oom_score(adjustment: Path = Path("/proc/self/oom_score_adj")) -> None:
    """Make the OOM killer choose this worker and its subprocesses before the master. Linux only."""
    with contextlib.suppress(OSError, ValueError), open(adjustment, "r+b", buffering=0) as file:
        now = int(file.read())
        os.pwrite(file.fileno(), b"%d\n" % min(HIGHEST, now + WORKER_OOM_OFFSET), 0)


class KillCount:
    """Counts the OOM kills in this cgroup."""

    def __init__(self, root: Path = Path("/sys/fs/cgroup"), own: Path = Path("/proc/self/cgroup")) -> None:
        self._file = _file(root, own)
        self._seen = self._read()

    def _read(self) -> int | None:
        if self._file is None:
            return None
        with contextlib.suppress(OSError):
            found = _KILLS.search(self._file.read_text())
            return int(found[1]) if found else None
        return None

    def has_grown(self) -> bool | None:
        """Return whether the count has increased since the last call, or None if it is unknown."""
        before, self._seen = self._seen, self._read()
        return None if before is None or self._seen is None else self._seen > before


def _file(root: Path, own: Path) -> Path | None:
    """Return the file with the OOM kill count: memory.events in cgroup v2, or memory.oom_control in v1.

    In a container, the cgroup's path may be the host's, while the mount starts at the cgroup itself.
    """
    try:
        lines = own.read_text().splitlines()
    except OSError:
        return None
    for line in lines:
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if controllers == "":
            places = [root / path.lstrip("/") / "memory.events", root / "memory.events"]
        elif "memory" in controllers.split(","):
            old = root / "memory"
            places = [old / path.lstrip("/") / "memory.oom_control", old / "memory.oom_control"]
        else:
            continue
        for place in places:
            with contextlib.suppress(OSError):
                if _KILLS.search(place.read_text()):
                    return place
    return None


def hint(by_kernel: bool | None) -> str:
    """Return the explanation to append to "killed by SIGKILL"."""
    if by_kernel is None:
        return "; it ran out of memory, or another process killed it"
    if by_kernel:
        return ": out of memory (the kernel reported an OOM kill in this cgroup)"
    return " from another process (the kernel reported no OOM kill)"
