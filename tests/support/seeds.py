"""The seeds that a test runs, and a time limit for each of them.

To try other seeds, set BATCHQ__TEST_SEEDS to a range such as 100-600, or to the one seed that failed.
"""

import os
import signal
from contextlib import contextmanager

import pytest
from pytest_timeout import is_debugging

_ASKED = os.environ.get("BATCHQ__TEST_SEEDS")
ARE_SEEDS_ASKED = bool(_ASKED)
SEED_TIMEOUT_S = 300
#: Marks a test that uses `time_limit`.
limits_each_seed = pytest.mark.timeout(SEED_TIMEOUT_S, method="signal")


def asked_seeds(default):
    """Return the range of seeds in BATCHQ__TEST_SEEDS, or else the one in `default`, such as "0-11" or "7"."""
    text = _ASKED or default
    first, _, last = text.partition("-")
    seeds = range(int(first), int(last or first) + 1)
    if not seeds:
        raise ValueError(f'The range "{text}" has no seeds. Put the lower number first.')
    return seeds


@contextmanager
def time_limit(seed):
    """Restart the timer of pytest-timeout for one seed, and yield a function that restarts it again.

    A seed that can be long calls the function after each of its steps, so that only a hang fails it.
    """

    def check():
        # A timeout inside a handler only fails that job, which would look like a broken promise.
        seconds_left, _ = signal.getitimer(signal.ITIMER_REAL)
        if not is_debugging():
            assert seconds_left > 0, f"Seed {seed} reported no progress for {SEED_TIMEOUT_S} seconds."

    def report_progress():
        check()
        signal.setitimer(signal.ITIMER_REAL, SEED_TIMEOUT_S)

    signal.setitimer(signal.ITIMER_REAL, SEED_TIMEOUT_S)
    try:
        yield report_progress
    finally:
        check()
