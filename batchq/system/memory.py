"""Makes the kernel's OOM killer prefer workers to their master, and reads the memory of this process's cgroup."""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple, Self

import psutil

#: Added to a worker's oom_score_adj. 100 points correspond to a tenth of all memory.
WORKER_OOM_OFFSET = 200
HIGHEST = 1000

CGROUP_ROOT, OWN_CGROUP = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")

_CACHES = re.compile(r"^(?:active_file|inactive_file|slab_reclaimable) (\d+)$", re.MULTILINE)
_SIZES = re.compile(r"^(\w+): +(\d+) kB$", re.MULTILINE)
_KILLS = re.compile(r"^oom_kill (\d+)$", re.MULTILINE)


def raise_oom_score(adjustment: Path = Path("/proc/self/oom_score_adj")) -> None:
    """Make the OOM killer choose this worker and its subprocesses before the master. Linux only."""
    with contextlib.suppress(OSError, ValueError), open(adjustment, "r+b", buffering=0) as file:
        now = int(file.read())
        os.pwrite(file.fileno(), b"%d\n" % min(HIGHEST, now + WORKER_OOM_OFFSET), 0)


class ContainerMemory(NamedTuple):
    """A cgroup in which the kernel kills every process at the memory limit, as Kubernetes arranges since 1.28."""

    folder: Path

    @classmethod
    def find(cls) -> Self | None:
        """Return None if the kernel would kill only the largest process, which needs no help."""
        folder = next((one for one in _folders() if _read(one / "memory.oom.group")), None)
        return cls(folder) if folder and _read(folder / "memory.oom.group") == "1" else None

    def limit_bytes(self) -> int | None:
        """Return the limit, including the swap space that it allows, or None if there is none."""
        memory, swap = _read(self.folder / "memory.max"), _read(self.folder / "memory.swap.max")
        if not memory.isdigit():
            return None
        if swap in ("", "0"):
            return int(memory)
        available = int(psutil.swap_memory().total)
        return int(memory) + (min(int(swap), available) if swap.isdigit() else available)

    def used_bytes(self) -> int:
        """Return the memory and swap space in use, without the caches that the kernel would free first."""
        charged = sum(int(_read(self.folder / name) or 0) for name in ("memory.current", "memory.swap.current"))
        return charged - sum(map(int, _CACHES.findall(_read(self.folder / "memory.stat"))))


class ProcessMemory(NamedTuple):
    """What a cgroup charges for a process, in bytes. The pages of mapped files are caches, and do not count."""

    #: A page that several processes share is divided among them.
    share: int
    #: The pages that no other process has, which include those that it has copied since a fork.
    private: int

    @classmethod
    def of(cls, pid: int) -> Self:
        """Measure a process's memory. Before Linux 5.3, only the resident size is known."""
        kib = {name: int(size) for name, size in _SIZES.findall(_read(Path(f"/proc/{pid}/smaps_rollup")))}
        if "Pss_Anon" in kib:
            share = kib["Pss_Anon"] + kib["Pss_Shmem"] + kib["SwapPss"]
            return cls(share << 10, min(share, kib["Private_Dirty"]) << 10)
        with contextlib.suppress(psutil.Error):
            return cls(psutil.Process(pid).memory_info().rss, 0)
        return cls(0, 0)


class KillCount:
    """Counts the OOM kills in this cgroup."""

    def __init__(self) -> None:
        files = (folder / name for folder in _folders() for name in ("memory.events", "memory.oom_control"))
        self._file = next((file for file in files if _KILLS.search(_read(file))), None)
        self._seen = self._count()

    def _count(self) -> int | None:
        found = _KILLS.search(_read(self._file)) if self._file else None
        return int(found[1]) if found else None

    def has_grown(self) -> bool | None:
        """Return whether the count has increased since the last call, or None if it is unknown."""
        before, self._seen = self._seen, self._count()
        return None if before is None or self._seen is None else self._seen > before


def _folders() -> Iterator[Path]:
    """Yield the folders that may have the memory files of this process's cgroup, in version 1 or 2.

    In a container, the cgroup's path may be the host's, while the mount starts at the cgroup itself.
    """
    for line in _read(OWN_CGROUP).splitlines():
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if controllers == "" or "memory" in controllers.split(","):
            mount = CGROUP_ROOT / "memory" if controllers else CGROUP_ROOT
            yield from (mount / path.lstrip("/"), mount)


def _read(file: Path) -> str:
    try:
        return file.read_text().strip()
    except OSError:
        return ""


def hint(by_kernel: bool | None) -> str:
    """Return the explanation to append to "killed by SIGKILL"."""
    if by_kernel is None:
        return "; it ran out of memory, or another process killed it"
    if by_kernel:
        return ": out of memory (the kernel reported an OOM kill in this cgroup)"
    return " from another process (the kernel reported no OOM kill)"
