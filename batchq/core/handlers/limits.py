"""Limits and circuit breakers as users declare them, and their conversion to limiters (`LimiterSpec`). No I/O.

@app.job(rate="100/s", limit=5, key=lambda url, **_: host(url), breaker=Breaker())
app.limit_queue("webhooks", limit=200)
"""

import math
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any, SupportsFloat, cast

from batchq.core.settings.setting_types import MAX_COUNT, duration_ms
from batchq.core.storage.gates import MAX_OPEN_MS, LimiterSpec, in_short_windows, limiter_name
from batchq.core.util.durations import DAY, Duration, parse_duration_ms, retry_after_s
from batchq.core.util.functions import check_sync, sync_result
from batchq.core.util.scalars import plain_scalar, plain_value
from batchq.core.util.stored_names import name_part
from batchq.errors import ConfigError, milliseconds
from batchq.job import Retried

MAX_GIVE_UP_S = 3660 * 86_400
#: A higher cost is reported as this one, which exceeds every rate and is exact in Lua.
MAX_COST = 10**15

_RATE = re.compile(r"(\d{1,9})/(?:(\d{1,9}(?:\.\d{1,3})?)?(ms|s|m|h|d))")


def parse_rate(text: object) -> tuple[int, int]:
    """Parse "100/s", "10/5s" or "1000/m" into (count, period in ms). Raises ValueError."""
    match = _RATE.fullmatch(text) if isinstance(text, str) else None
    if match is None:
        raise ValueError("invalid rate")
    count, period = int(match[1]), duration_ms(f"{match[2] or '1'}{match[3]}")
    if count < 1 or period < 1:
        raise ValueError("invalid rate")
    return count, period


@cache
def windows(rate: str, *, has_cost: bool = False) -> tuple[int, int]:
    """Return a rate as its limiter counts it. Cached, because there are few rates and every limited job needs one."""
    return parse_rate(rate) if has_cost else in_short_windows(*parse_rate(rate))


@dataclass(frozen=True, slots=True)
class Breaker:
    """A circuit breaker that opens after `failures` consecutive failures.

    While it is open, jobs wait without using an attempt. After `reset` seconds, one job runs as a probe. Each failed
    probe doubles that time, up to 32 times `reset`. `give_up` seconds after its first try, a job that waits behind a
    failed probe is dead. Raises ConfigError for an invalid value.

    A failure as a probe, or while the circuit is open, uses no attempt unless the job holds back its sequence. With
    `probes_use_attempts`, it always does.

    Three functions of an exception decide what it means. `unrelated` returns whether it says nothing about the service.
    Otherwise, `counts` returns whether it is a failure; any other shows that the service works. For a failure,
    `open_for` may return a duration, which opens the circuit at once and for at least that long.

    Keep `reset` much shorter than `give_up`. If a backlog opens the circuit again, its jobs are paced. A pace cannot
    follow a quota that resets at fixed times, and adapts poorly if `failures` is below 3.

    `give_up` starts again after a requeue or a durable wait, and the job's own `expires` replaces it. A circuit that an
    operator has opened ends no jobs until a probe fails. One bad job cannot keep a circuit open, but twenty with a
    higher priority than all others can.

    A circuit ignores crashes, cancellations, snoozes and released jobs. An exception that `unrelated` accepts or that
    `counts` rejects always uses an attempt, as does any failure in eager mode.
    """

    failures: int = 5
    reset: Duration = 30.0
    counts: Callable[[BaseException], object] | None = None
    give_up: Duration | None = None
    unrelated: Callable[[BaseException], object] | None = None
    open_for: Callable[[BaseException], Duration | None] | None = None
    probes_use_attempts: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "failures", plain_value(self.failures))
        _check_count(self.failures, "breaker: failures")
        if not 0 < milliseconds(self.reset, "breaker: reset") <= DAY:
            raise ConfigError(f"breaker: reset: expected seconds up to a day, found {self.reset!r:.100}")
        if not isinstance(value := plain_scalar(self.probes_use_attempts), bool):
            raise ConfigError(f"breaker: probes_use_attempts: expected True or False, found {value!r:.100}")
        for name in ("counts", "unrelated", "open_for"):
            if (function := getattr(self, name)) is None:
                continue
            if not callable(function) or isinstance(function, type):
                raise ConfigError(f"breaker: {name}: expected a function of the exception, found {function!r:.100}")
            check_sync(function, f"breaker: {name}")
        if self.give_up is not None and not 0 < milliseconds(self.give_up, "breaker: give_up") <= MAX_GIVE_UP_S * 1000:
            raise ConfigError(f"breaker: give_up: expected seconds up to ten years, found {self.give_up!r:.100}")
        # Every limited job reads these, so they are converted to seconds once.
        for name in ("reset", "give_up"):
            if (duration := getattr(self, name)) is not None and type(duration) not in (int, float):
                object.__setattr__(self, name, milliseconds(duration) / 1000)

    def ignores(self, error: BaseException) -> bool:
        """Whether `counts` rejects this exception. If it raises, the exception counts."""
        with suppress(Exception):
            return self.counts is not None and not self.counts(error)
        return False

    def is_unrelated(self, error: BaseException) -> bool:
        """Whether `unrelated` accepts this exception. If it raises, it does not."""
        with suppress(Exception):
            return self.unrelated is not None and bool(sync_result(self.unrelated(error), "breaker: unrelated"))
        return False

    def open_ms(self, error: BaseException) -> int:
        """Return the time that `open_for` gives, up to a day. It is 0 if that raises or returns no positive time."""
        with suppress(Exception):
            time = sync_result(self.open_for(error), "breaker: open_for") if self.open_for else None
            if isinstance(time, str):
                if (header_s := retry_after_s(time, datetime.now(UTC))) is None:
                    return min(parse_duration_ms(time), MAX_OPEN_MS)
                time = header_s
            seconds = time.total_seconds() if isinstance(time, timedelta) else time
            if seconds is not None and seconds > 0:
                return math.ceil(min(seconds * 1000, MAX_OPEN_MS))
        return 0


@dataclass(frozen=True, slots=True)
class Limit:
    """A rate limit, concurrency limit or circuit breaker that applies across all workers and hosts.

    `rate` limits job starts, as in "100/s", "10/5s" or "1000/m". `limit` is the number of jobs that can run at once.
    `breaker` takes a `Breaker`. `key` is called with the job's arguments, and each distinct `str()` of its result is
    limited separately. Without it, all of the handler's jobs share the limit. `per_worker` applies the limit to each
    worker separately. `name` replaces the limit's number in the names of its limiters. With `keeps_turn` on a
    handler's first limit, a job that waits at a later limit still has its turn at this one.

    `cost` is called with the job's arguments, and returns how much of `rate` each start of the job uses, such as its
    number of tokens. A job that costs more than the whole rate is dead. Raises ConfigError for an invalid value.

    A rate of more than 1,000 jobs is spread over its period. To allow the whole quota at once, give each job a cost of
    1.

    A cost is computed at each claim and rounded up, so a durable job pays each time that it resumes. An exception, or
    anything but a number of at least 0, is a failed attempt. A job that is released before its start usually gets its
    cost back, but one that expires does not. Cheaper jobs cannot starve a costly one, unless they have a higher
    priority. A job with several limits has room saved only at the limit where it waits.

    A backlog can move between two limits of one handler, at one claim for each move, so prefer one `Limit` with both
    a `rate` and a `limit`.
    """

    rate: str | None = None
    limit: int | None = None
    key: Callable[..., Any] | None = None
    breaker: Breaker | None = None
    per_worker: bool = False
    name: str = ""
    keeps_turn: bool = False
    cost: Callable[..., SupportsFloat] | None = None

    def __post_init__(self) -> None:
        for name in ("rate", "limit"):
            object.__setattr__(self, name, plain_value(getattr(self, name)))
        object.__setattr__(self, "name", name_part(self.name, "name"))
        if self.limit is not None:
            _check_count(self.limit, "limit")
        if self.rate is not None:
            try:
                parse_rate(self.rate)
            except ValueError:
                raise ConfigError(f"rate: {self.rate!r:.100} is not a valid rate; use 100/s, 10/5s or 1000/m") from None
        _check_function(self.key, "key")
        _check_function(self.cost, "cost")
        if self.cost is not None and self.rate is None:
            raise ConfigError('cost: needs a rate to count against, such as rate="90000/m"')
        if self.breaker is not None and not isinstance(self.breaker, Breaker):
            raise ConfigError(f"breaker: expected Breaker(...), found {self.breaker!r:.100}")
        if not isinstance(self.name, str) or (self.name and not self.name.isidentifier()):
            raise ConfigError(f"name: expected a word such as 'tenant', found {self.name!r:.100}")
        if self.rate is None and self.limit is None and self.breaker is None:
            raise ConfigError("limits: expected a rate, a limit or a breaker; give one of them")

    def gate(self, name: str) -> LimiterSpec:
        rate = windows(self.rate, has_cost=self.cost is not None) if self.rate else (0, 0)
        circuit, counts_probes = (0, 0, 0), False
        if breaker := self.breaker:
            reset_s, give_up_s = cast("tuple[float, float]", (breaker.reset, breaker.give_up or 0))
            circuit = breaker.failures, int(reset_s * 1000), math.ceil(give_up_s * 1000)
            counts_probes = bool(breaker.probes_use_attempts)
        return LimiterSpec(limiter_name(name), self.limit or 0, *rate, *circuit, bool(self.keeps_turn), counts_probes)


def _check_count(value: object, name: str) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or not 1 <= value <= MAX_COUNT:
        raise ConfigError(f"{name}: expected a whole number from 1 to {MAX_COUNT}, found {value!r:.100}")


def _check_function(function: object, name: str) -> None:
    """Raise ConfigError unless a limit's option is None or a synchronous function."""
    if function is None:
        return
    if not callable(function):
        raise ConfigError(f"{name}: expected a function of the job's arguments, found {function!r:.100}")
    check_sync(function, name)


def limiters_for(
    limits: Sequence[Limit], handler: str, worker: str, args: Sequence[Any], kwargs: dict[str, Any]
) -> tuple[LimiterSpec, ...]:
    """Return the limiters that apply to a job. Exceptions from key and cost functions propagate."""
    found, number = [], 0
    per_worker_count = 0
    for limit in limits:
        if limit.name:
            name = f"{handler}/{limit.name}"
        else:
            name = f"{handler}/{number}" if number else handler
            number += 1
        if limit.per_worker:
            name = f"{handler}@{worker}"
            if per_worker_count:
                name = f"{name}/{per_worker_count}"
            per_worker_count += 1
        if limit.key is not None:
            name = f"{name}:{sync_result(limit.key(*args, **kwargs), 'key')}"
        limiter = limit.gate(name) if limit.cost is None else limiter_with_cost(limit, name, args, kwargs)
        found.append(limiter._replace(per_worker_prefix=f"{handler}@") if limit.per_worker else limiter)
    return tuple(found)


def limiter_with_cost(limit: Limit, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> LimiterSpec:
    """Return a limiter with the job's cost, if it has one. Raises ConfigError for an invalid cost."""
    if limit.cost is None:
        return limit.gate(name)
    cost = plain_scalar(sync_result(limit.cost(*args, **kwargs), "cost"))
    if isinstance(cost, bool) or not isinstance(cost, SupportsFloat):
        raise ConfigError(f"cost: expected the function to return a number, found {type(cost).__name__}")
    if not 0 <= float(cost) < math.inf:
        raise ConfigError(f"cost: expected the function to return a finite number of at least 0, found {cost}")
    return limit.gate(name)._replace(cost=math.ceil(min(float(cost), MAX_COST)))


def judge_failure(limits: Sequence[Limit], outcome: Retried, error: BaseException) -> Retried:
    """Return the outcome with what its exception means to each limit's breaker."""
    spared, unrelated, open_ms = [], [], [0] * len(limits)
    for n, limit in enumerate(limits):
        if limit.breaker is None:
            continue
        if limit.breaker.is_unrelated(error):
            unrelated.append(n)
        elif limit.breaker.ignores(error):
            spared.append(n)
        else:
            open_ms[n] = limit.breaker.open_ms(error)
    return outcome._replace(
        spared=tuple(spared), unrelated=tuple(unrelated), open_ms=tuple(open_ms) if any(open_ms) else ()
    )
