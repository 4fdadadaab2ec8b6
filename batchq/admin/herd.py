"""Pure functions that simulate a retry policy: its delays by attempt, and many jobs that failed at the same time."""

import random
from collections.abc import Sequence
from typing import NamedTuple

from batchq.backoff import Called, Curve
from batchq.errors import ConfigError

#: The number of samples used to estimate the range of a policy that is a Python function.
SAMPLES = 200
#: Retries within this window count as simultaneous load on a server.
WINDOW_MS = 100


class RetryStep(NamedTuple):
    """The delays after one failed attempt, and the times since the first failure, in ms."""

    attempt: int
    base_ms: int
    low_ms: int
    high_ms: int
    #: When the next attempt starts, ignoring run time: without jitter, at the earliest, and at the latest.
    at_ms: int
    at_low_ms: int
    at_high_ms: int


def curve(policy: Curve | Called, attempts: int) -> list[RetryStep]:
    """Return a step for each failed attempt that is retried. Raises ConfigError if the policy raises."""
    steps: list[RetryStep] = []
    at = at_low = at_high = 0
    for attempt in range(1, attempts):
        base, low, high = _delays(policy, attempt)
        at, at_low, at_high = at + base, at_low + low, at_high + high
        steps.append(RetryStep(attempt, base, low, high, at, at_low, at_high))
    return steps


def _delays(policy: Curve | Called, attempt: int) -> tuple[int, int, int]:
    if isinstance(policy, Curve):
        return policy.base_ms(attempt), *policy.range_ms(attempt)
    rng = random.Random(attempt)
    try:
        samples = sorted(policy.delay_ms(attempt, None, rng) for _ in range(SAMPLES))
    except Exception as error:
        raise ConfigError(
            f"backoff: the policy function failed when called for attempt {attempt} without a real exception: "
            f"{type(error).__name__}: {error}"
        ) from error
    return samples[SAMPLES // 2], samples[0], samples[-1]


def plain(policy: Curve | Called) -> Curve | Called:
    """Return the policy without its jitter. Randomness inside a policy function remains."""
    if isinstance(policy, Curve):
        return Curve(policy.steps_ms, policy.cap_ms, policy.doubling)
    return Called(policy.function, policy.cap_ms)


def herd(policy: Curve | Called, jobs: int, attempts: int, seed: int = 0) -> list[int]:
    """Return the sorted times of all retries, in ms, for jobs that fail together and then fail every attempt."""
    rng = random.Random(seed)
    times: list[int] = []
    for _ in range(jobs):
        at = 0
        for attempt in range(1, attempts):
            at += policy.delay_ms(attempt, None, rng)
            times.append(at)
    return sorted(times)


def histogram(times: Sequence[int], end_ms: int, bins: int) -> list[int]:
    """Count the times in each of `bins` equal intervals from 0 to `end_ms`."""
    counts = [0] * bins
    for at in times:
        counts[min(bins - 1, at * bins // max(1, end_ms + 1))] += 1
    return counts


def peak(times: Sequence[int], window_ms: int = WINDOW_MS) -> int:
    """Return the highest number of times within any window of this length. `times` must be sorted."""
    most = first = 0
    for last, at in enumerate(times):
        while at - times[first] >= window_ms:
            first += 1
        most = max(most, last - first + 1)
    return most
