"""Identifiers for this host and its workers."""

from __future__ import annotations

import os
import platform
import re
from functools import cache
from uuid import getnode

from batchq.job import random_name

_HOST = re.sub(r"[^A-Za-z0-9-]", "-", platform.node())[:40] or "host"


@cache
def boot_id() -> str:
    """Return eight characters that change at each boot on Linux, and identify the host elsewhere."""
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            return file.read(8)
    except OSError:
        return f"{getnode() & 0xFFFFFFFF:08x}"


def new_worker_id() -> str:
    """Return a unique id of the form host.boot.pid.random."""
    return f"{_HOST}.{boot_id()}.{os.getpid()}.{random_name(8)}"
