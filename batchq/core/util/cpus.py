"""How many CPUs this process can use."""

import contextlib
import math
import os
from pathlib import Path


def cpus() -> int:
    """Return the number of CPUs allowed by the affinity mask and the cgroup quota."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min(allowed, cgroup_quota() or allowed)


def cgroup_quota(root: Path = Path("/sys/fs/cgroup"), membership: Path = Path("/proc/self/cgroup")) -> int | None:
    """Return the lowest quota of this cgroup and its ancestors, rounded up to whole CPUs, or None."""
    quotas = []
    with contextlib.suppress(OSError, ValueError):
        for line in membership.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            group = Path(path.lstrip("/"))
            # In a container, the path may be the host's. The last ancestor is then the container's own group.
            for one in (group, *group.parents):
                if not controllers:
                    quotas.append(_read_quota(root / one, "cpu.max"))
                elif "cpu" in controllers.split(","):
                    quotas.append(_read_quota(root / "cpu" / one, "cpu.cfs_quota_us", "cpu.cfs_period_us"))
    return min(filter(None, quotas), default=None)


def _read_quota(folder: Path, *files: str) -> int | None:
    """Return a cgroup's quota in whole CPUs, or None.

    An unlimited group has the quota "max" in cgroup v2, and -1 in v1.
    """
    try:
        quota, period = (int(word) for file in files for word in (folder / file).read_text().split())
    except OSError, ValueError:
        return None
    return math.ceil(quota / period) if quota > 0 and period > 0 else None
