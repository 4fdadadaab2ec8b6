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
    """Restart the timer of pytest-timeout for one seed."""
    signal.setitimer(signal.ITIMER_REAL, SEED_TIMEOUT_S)
    try:
        yield
    finally:
        # A timeout inside a handler only fails that job, which would look like a broken promise.
        seconds_left, _ = signal.getitimer(signal.ITIMER_REAL)
        if not is_debugging():
            assert seconds_left > 0, f"Seed {seed} took more than {SEED_TIMEOUT_S} seconds."
