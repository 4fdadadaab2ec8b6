"""Retry policies, which compute the delay before the next attempt.

The delay `d` is limited to `cap` before jitter is applied. There are two kinds of jitter:

- Proportional, with a fraction `j` up to 1, as in BullMQ: `trunc(d * (1 - j))` plus a random integer from 0 to `trunc(d
  * j * 2)`.
- Full (AWS Architecture Blog, "Exponential Backoff And Jitter"): a random integer from 0 to `d`.
"""

import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Protocol

from batchq.core.util.durations import Duration
from batchq.core.util.functions import check_sync
from batchq.core.util.scalars import plain_scalar
from batchq.errors import ConfigError, milliseconds

#: Where doubling stops, unless a cap is given.
DEFAULT_CAP_MS = 3_600_000
#: The longest delay of any policy: ten years.
MAX_DELAY_MS = 3660 * 86_400_000


class Backoff(Protocol):
    """A policy. `attempt` is the number of the attempt that failed, from 1."""

    @property
    def cap_ms(self) -> int: ...

    def delay_ms(self, attempt: int, error: BaseException | None = None, rng: random.Random | None = None) -> int:
        """Return the delay before the next attempt, in whole milliseconds. It is never negative."""
        ...


_shared = random.Random()


def reseed() -> None:
    """Reseed the shared random generator. Call this after a fork, or all children would have the same jitter."""
    _shared.seed()


@dataclass(frozen=True, slots=True)
class Curve:
    """A declarative policy: delays known beforehand, a cap, a jitter."""

    #: The delays by attempt. The last one repeats. With `doubling`, the first one is doubled for each attempt.
    steps_ms: tuple[int, ...]
    cap_ms: int = DEFAULT_CAP_MS
    doubling: bool = False
    #: 0 for none.
    jitter: float = 0.0
    full: bool = False
    #: The application chose the cap, so it also limits `Retry(after=...)`.
    has_own_cap: bool = False

    def base_ms(self, attempt: int) -> int:
        """Return the delay without jitter, limited to the cap."""
        n = max(1, attempt)
        if not self.doubling:
            return min(self.steps_ms[min(n, len(self.steps_ms)) - 1], self.cap_ms)
        # Limit the shift, which could create a huge integer. After 64 doublings the delay is always the cap.
        return min(self.steps_ms[0] << min(n - 1, 64), self.cap_ms)

    def range_ms(self, attempt: int) -> tuple[int, int]:
        """Return the minimum and maximum delay with jitter, inclusive."""
        d = self.base_ms(attempt)
        if self.full:
            return 0, d
        if self.jitter == 0.0:
            return d, d
        low = math.trunc(d * (1 - self.jitter))
        return low, low + math.trunc(d * self.jitter * 2)

    def delay_ms(self, attempt: int, error: BaseException | None = None, rng: random.Random | None = None) -> int:
        low, high = self.range_ms(attempt)
        return low if low == high else (rng or _shared).randint(low, high)


@dataclass(frozen=True, slots=True)
class Called:
    """A policy written in Python: (attempt, exception) -> seconds. Runs in the worker only."""

    function: Callable[[int, BaseException | None], Duration]
    cap_ms: int = MAX_DELAY_MS
    full: bool = False
    has_own_cap: bool = False

    def delay_ms(self, attempt: int, error: BaseException | None = None, rng: random.Random | None = None) -> int:
        delay = min(milliseconds(self.function(attempt, error), "backoff"), self.cap_ms)
        return (rng or _shared).randint(0, delay) if self.full else delay


BackoffLike = Backoff | Sequence[Duration] | Callable[[int, BaseException | None], Duration]


def _checked(value: Duration, name: str) -> int:
    if isinstance(value, str):
        return milliseconds(value, f"backoff {name}")
    seconds = value.total_seconds() if isinstance(value, timedelta) else plain_scalar(value)
    is_number = isinstance(seconds, int | float) and not isinstance(seconds, bool)
    if not is_number or not math.isfinite(seconds) or seconds < 0:
        raise ConfigError(f"backoff: {name} must be a finite number of seconds >= 0, found {value!r}")
    return milliseconds(value, f"backoff {name}")


def _jitter(value: float) -> float:
    value = plain_scalar(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1:
        raise ConfigError(f"backoff: jitter must be a fraction from 0 to 1, found {value!r}; 0.2 means 20 % either way")
    return float(value)


def fixed(base: Duration, *, cap: Duration | None = None, jitter: float = 0.0) -> Curve:
    """Wait the same number of seconds before each retry. Raises ConfigError if it is negative or not finite."""
    return _curve((_checked(base, "base"),), cap, jitter=_jitter(jitter))


def exponential(base: Duration = 1.0, *, cap: Duration | None = None, jitter: float = 0.2) -> Curve:
    """Wait `base * 2^(n-1)` seconds after the nth failure, up to `cap`, then apply jitter.

    Without a cap, doubling stops at one hour, or at `base` if that is longer. Raises ConfigError for a jitter outside
    [0, 1] and for a negative or non-finite base or cap.
    """
    return _curve((_checked(base, "base"),), cap, doubling=True, jitter=_jitter(jitter))


def _curve(steps_ms: tuple[int, ...], cap: Duration | None, *, doubling: bool = False, jitter: float = 0.0) -> Curve:
    cap_ms = max(DEFAULT_CAP_MS, *steps_ms) if cap is None else _checked(cap, "cap")
    return Curve(steps_ms, min(cap_ms, MAX_DELAY_MS), doubling, jitter, has_own_cap=cap is not None)


def requested_ms(policy: Curve | Called, after_ms: int) -> int:
    """Return the delay for `Retry(after=...)`."""
    return min(after_ms, policy.cap_ms if policy.has_own_cap else MAX_DELAY_MS)


def full_jitter(inner: BackoffLike) -> Curve | Called:
    """Wait a random time between 0 and the inner policy's delay. This spreads retries the most."""
    policy = as_backoff(inner)
    if isinstance(policy, Curve):
        return replace(policy, full=True, jitter=0.0)
    return replace(policy, full=True)


def as_backoff(policy: BackoffLike) -> Curve | Called:
    """Convert a `backoff=` value to a policy. Accepts a policy, a list of seconds, or (attempt, error) -> seconds."""
    if isinstance(policy, Curve | Called):
        return policy
    if isinstance(policy, Sequence) and not isinstance(policy, str | bytes):
        if not policy:
            raise ConfigError("backoff: the list of delays is empty; use a list such as [1, 5, 30]")
        steps = tuple(_checked(delay, f"delay {i}") for i, delay in enumerate(policy, 1))
        return _curve(steps, None)
    if callable(policy):
        check_sync(policy, "backoff")
        return Called(policy)
    expected = "a policy such as batchq.exponential(1, cap=60), a list of seconds or a function"
    raise ConfigError(f"backoff: expected {expected}, found {type(policy).__name__}")


DEFAULT = exponential()
