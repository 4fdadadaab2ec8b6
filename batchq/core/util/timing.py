"""Computes the ticks of a cron expression or an interval. Times are milliseconds since the epoch.

Versions of cronsim differ on expressions such as `9-9/2`, so all hosts need the same one.
"""

from datetime import UTC, datetime, tzinfo
from functools import lru_cache
from typing import NamedTuple

from batchq.errors import ConfigError

ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
MIN_INTERVAL_MS = 100
#: Cron ticks are counted one by one in the master's loop, so the count of missed ones stops here.
MAX_COUNTED = 1000


class Timing(NamedTuple):
    """Either a cron expression in a time zone, or an interval that is counted from the epoch."""

    cron: str = ""
    timezone: str = "UTC"
    every_ms: int = 0

    def __str__(self) -> str:
        return f"every {self.every_ms / 1000:g}s" if self.every_ms else f"{self.cron} {self.timezone}"

    def next_after(self, after_ms: int) -> int:
        """Return the first tick after this time. Raises ConfigError if the timing is invalid."""
        if self.every_ms:
            return (after_ms // self.every_ms + 1) * self.every_ms
        return _next_second(self.cron, self.timezone, after_ms // 1000) * 1000

    def newest(self, first_ms: int, now_ms: int) -> tuple[int, int]:
        """Given a tick that is due, return the newest due tick and the number of due ticks before it."""
        if self.every_ms:
            missed = (now_ms - first_ms) // self.every_ms
            return first_ms + missed * self.every_ms, missed
        if now_ms - first_ms < 1000:
            return first_ms, 0
        return _newest(self, first_ms, now_ms // 1000 * 1000)


@lru_cache(maxsize=256)
def _newest(timing: Timing, tick_ms: int, now_ms: int) -> tuple[int, int]:
    for missed in range(MAX_COUNTED):
        if (following := timing.next_after(tick_ms)) > now_ms:
            return tick_ms, missed
        tick_ms = following
    # Bisect. cronsim can also iterate backwards, but then skips a tick that a clock change has moved.
    high_ms = now_ms
    while timing.next_after(tick_ms) <= now_ms:
        middle_ms = (tick_ms + high_ms) // 2
        if (following := timing.next_after(middle_ms)) <= now_ms:
            tick_ms = following
        else:
            high_ms = middle_ms
    return tick_ms, MAX_COUNTED


@lru_cache(maxsize=4096)
def _next_second(cron: str, timezone: str, after: int) -> int:
    from cronsim import CronSim, CronSimError

    try:
        ticks = CronSim(ALIASES.get(cron, cron), datetime.fromtimestamp(after, zone_of(timezone)))
    except CronSimError as error:
        raise ConfigError(
            f"invalid cron expression {cron!r:.100} ({str(error).lower()}). "
            f"Use 'minute hour day month weekday' with a date that exists, or one of {', '.join(ALIASES)}."
        ) from None
    for tick in ticks:
        # During a repeated hour, cronsim also returns times from its first occurrence.
        if (second := int(tick.timestamp())) > after:
            return second
    raise ConfigError(f"the cron expression {cron!r:.100} never matches. Check its day, month and weekday.")


def zone_of(name: str) -> tzinfo:
    if name == "UTC":
        return UTC
    from zoneinfo import ZoneInfo

    try:
        return ZoneInfo(name)
    except KeyError, ValueError, OSError, TypeError:
        raise ConfigError(
            f"unknown time zone {name!r:.100}. Use an IANA name such as 'Europe/Berlin'. "
            "If the name is correct, upgrade the tzdata package."
        ) from None
