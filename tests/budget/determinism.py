"""Removes the influence of time and of thread scheduling from this process. Import it before batchq."""

import sys
import threading
import time
from concurrent.futures import Future

assert "batchq" not in sys.modules, "batchq has already taken references to the real clocks"

#: A time in the future, so that no key expires.
EPOCH_S = 2_100_000_000
#: These threads wake up at intervals of real time, to look for jobs that have run for 100 ms or more.
WATCHDOGS = ("batchq-helper", "batchq-loop-watch")

_elapsed_ns = 0


def advance(ms):
    """Move every clock of this process. They stand still otherwise."""
    global _elapsed_ns
    _elapsed_ns += round(ms * 1_000_000)


def _replace_clocks():
    for name, start_s in {"time": EPOCH_S, "monotonic": 1000, "process_time": 0, "thread_time": 0}.items():
        setattr(time, name, lambda start_s=start_s: start_s + _elapsed_ns / 1e9)
        setattr(time, f"{name}_ns", lambda start_s=start_s: start_s * 10**9 + _elapsed_ns)


def _skip_watchdogs():
    start = threading.Thread.start
    threading.Thread.start = lambda thread: None if thread.name in WATCHDOGS else start(thread)


def stop_script_clock():
    """Make scripts see a constant time. They still ask the server for it, so their commands are the same."""
    from batchq.stores.redis import scripts

    scripts._sources()["lib/time"] = f"redis.call('TIME')\nreturn {EPOCH_S * 10**6}\n"


class InlineExecutor:
    """Replaces a worker's store thread, which would race with the jobs that finish in the event loop."""

    def submit(self, function, *args):
        future = Future()
        future.set_result(function(*args))
        return future


_replace_clocks()
_skip_watchdogs()
