"""Crashes a process at a named point of a spool protocol."""

import os
import sys

from batchq.spool.disk import fs
from tests.support.spools import ENDED_THERE, fork, wait


def crash_at(point: str, code: str, *args: str) -> None:
    """Run `code` in a fork, which saves the imports, and check that it exits at `point`."""

    def run() -> None:
        fs.passed = lambda here: os._exit(ENDED_THERE) if here == point else None
        sys.argv[1:] = args
        exec(code, {})

    assert wait(fork(run)) == ENDED_THERE, point
