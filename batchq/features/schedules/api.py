"""Validates the arguments of `app.schedule`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from batchq.core.clock import SYSTEM
from batchq.core.options import check_use
from batchq.core.registry import NAME, Duration, check_duration
from batchq.core.schedule import Schedule
from batchq.core.timing import MIN_INTERVAL_MS, Timing
from batchq.errors import ConfigError
from batchq.handler import Call
from batchq.job import NewJob


def declare(
    declared: dict[str, Schedule],
    call: object,
    *,
    name: str | None,
    cron: str | None,
    every: Duration | None,
    timezone: object,
    args: Sequence[Any],
    kwargs: Mapping[str, Any] | None,
    overlap: bool,
    max_lateness: Duration | None,
    spread: Duration | None,
) -> None:
    """Add a schedule to `declared`. Raises a ConfigError that names it."""
    if not isinstance(call, Call):
        raise ConfigError(
            f"app.schedule: {call!r:.100} is not a handler. Decorate it with @app.job, or pass app.call(name)."
        )
    name = call.name if name is None else name
    try:
        if not isinstance(name, str) or not NAME.fullmatch(name.replace(" ", "-")):
            raise ConfigError("invalid name. Use up to 200 letters, digits, spaces and the characters _ . : / -")
        if name in declared:
            raise ConfigError("this name is already used. Pass name=... to give each schedule its own.")
        if isinstance(args, str | bytes) or not isinstance(args, Sequence):
            raise ConfigError(f"args must be a list, not {type(args).__name__}. Write args=[value].")
        if kwargs is not None and not isinstance(kwargs, Mapping):
            raise ConfigError(f"kwargs must be a dict, not {type(kwargs).__name__}.")
        if not isinstance(overlap, bool):
            raise ConfigError(f"overlap must be True or False, not {overlap!r:.100}.")
        lateness_ms = 0 if max_lateness is None else check_duration(max_lateness, "max_lateness")
        timing = _timing(cron, every, timezone)
        spread_ms = 0 if spread is None else check_duration(spread, "spread")
        if 0 < timing.every_ms < spread_ms:
            raise ConfigError("spread must not be longer than every.")
        job = _build(call, args, kwargs or {})
    except (ConfigError, TypeError, ValueError) as error:
        raise ConfigError(f"schedule {name!r:.100}: {error}") from None
    row = job.row.decode()
    declared[name] = Schedule(name, call.queue, timing, call.name, row, job.priority, overlap, lateness_ms, spread_ms)


def _build(call: Call[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> NewJob:
    """Serialize the job without enqueue middleware, whose context would be that of the import."""
    check_use(call._options, "schedule", call.name)
    return call._builder.build(args, dict(kwargs), None, call._producer.peek_settings().max_payload_bytes)


def _timing(cron: str | None, every: Duration | None, timezone: object) -> Timing:
    if (cron is None) == (every is None):
        raise ConfigError("pass either cron='30 2 * * *' or every=seconds.")
    if every is not None:
        if timezone is not None:
            raise ConfigError("timezone has no effect on every. Use cron for a local time of day.")
        if (every_ms := check_duration(every, "every")) < MIN_INTERVAL_MS:
            raise ConfigError(f"every must be at least {MIN_INTERVAL_MS / 1000} seconds.")
        return Timing(every_ms=every_ms)
    if not isinstance(cron, str):
        raise ConfigError(f"cron must be a string, not {type(cron).__name__}. For an interval, use every=seconds.")
    timing = Timing(" ".join(cron.split()), "UTC" if timezone is None else str(timezone))
    timing.next_after(SYSTEM.now_us() // 1000)
    return timing
