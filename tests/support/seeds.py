"""A time limit for each seed of a test that runs any number of them."""

import signal
from contextlib import contextmanager

import pytest
from pytest_timeout import is_debugging

SEED_TIMEOUT_S = 300
#: Marks a test that uses `time_limit`.
limits_each_seed = pytest.mark.timeout(SEED_TIMEOUT_S, method="signal")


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
