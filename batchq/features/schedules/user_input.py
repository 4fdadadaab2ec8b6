"""Checks cron expressions, time zones and intervals that come from end users. The messages are meant for them."""

import re
from datetime import UTC, datetime, timedelta
from itertools import pairwise, takewhile

from batchq.core.util.scalars import plain_scalar
from batchq.core.util.timing import ALIASES, Timing, zone_of
from batchq.errors import ConfigError, InvalidSchedule, milliseconds

MAX_CRON, MAX_TIMEZONE = 200, 64
_DAY_S = 86_400
_MAX_EVERY_DAYS = 3650
#: The gaps between a cron expression's days are examined for this long, which includes a leap year.
_HORIZON = timedelta(days=1500)
_CRON = re.compile(r"[A-Za-z0-9*/,#@ -]*")
_EXAMPLE = 'Enter the minute, hour, day, month and weekday, such as "0 8 * * MON" for Mondays at 08:00.'
_UNITS = {"day": 86_400_000, "hour": 3_600_000, "minute": 60_000, "second": 1000}


def check_choice(cron: object, every: object, timezone: object) -> None:
    """Raise InvalidSchedule if a value is missing, or if the values exclude each other."""
    if (cron is None) == (every is None):
        raise InvalidSchedule("Enter either a cron expression or an interval.", "cron")
    if every is not None and timezone is not None:
        raise InvalidSchedule("A time zone applies only to a cron expression, and not to an interval.", "timezone")


def checked_timing(cron: str, timezone: str, now_ms: int, min_interval_ms: int) -> Timing:
    """Return the timing of a cron expression. Raises InvalidSchedule, whose message never repeats the input."""
    from cronsim import CronSim, CronSimError

    _check_timezone(timezone)
    if len(cron) > MAX_CRON:
        raise InvalidSchedule(f"The schedule must not be longer than {MAX_CRON} characters.", "cron")
    timing = Timing(" ".join(cron.split()), timezone)
    if not _CRON.fullmatch(timing.cron):
        raise InvalidSchedule(f"The schedule contains a character that is not allowed. {_EXAMPLE}", "cron")
    expression, now = ALIASES.get(timing.cron, timing.cron), datetime.fromtimestamp(now_ms // 1000, UTC)
    try:
        fields = CronSim(expression, now)
        timing.next_after(now_ms)
    except (CronSimError, ValueError) as error:
        part = str(error).removeprefix("Bad ").replace("-", " ")
        problem = f"The schedule's {part} is not valid." if str(error).startswith("Bad ") else ""
        raise InvalidSchedule(f"{problem or 'The schedule is not valid.'} {_EXAMPLE}", "cron") from None
    except ConfigError:
        raise InvalidSchedule("The schedule would never run. Check its day, month and weekday.", "cron") from None
    if min_interval_ms:
        # The times of day repeat, so the gaps follow from the fields. Stepping through the ticks could take minutes.
        gaps_s, span_s = [], 0
        for values, unit_s in ((fields.seconds, 1), (fields.minutes, 60), (fields.hours, 3600)):
            gaps_s += [(later - earlier) * unit_s - span_s for earlier, later in pairwise(sorted(values))]
            span_s += (max(values) - min(values)) * unit_s
        if (_DAY_S - span_s) * 1000 < min_interval_ms:
            days = CronSim(" ".join(("0 0", *expression.split()[-3:])), now)
            for earlier, later in pairwise(takewhile(lambda day: day < now + _HORIZON, days)):
                gaps_s.append((later - earlier).days * _DAY_S - span_s)
        _check_interval(1000 * min(gaps_s, default=min_interval_ms), min_interval_ms, "cron")
    return timing


def check_every(every: object, min_interval_ms: int) -> None:
    """Raise InvalidSchedule if an interval is invalid. Other types are the developer's mistake, and pass."""
    if isinstance(every, str):
        try:
            every = milliseconds(every) / 1000
        except ConfigError, OverflowError:
            raise InvalidSchedule("Invalid interval. Use a value such as 30m, 12h or 7d.", "every") from None
    seconds = every.total_seconds() if isinstance(every, timedelta) else plain_scalar(every)
    if isinstance(seconds, int | float):
        _check_interval(seconds * 1000, min_interval_ms, "every")
        if not seconds <= _MAX_EVERY_DAYS * _DAY_S:
            raise InvalidSchedule(f"The interval must not be longer than {_MAX_EVERY_DAYS:,} days.", "every")


def _check_interval(interval_ms: float, min_interval_ms: int, field: str) -> None:
    if interval_ms < min_interval_ms:
        unit = next((unit for unit, ms in _UNITS.items() if min_interval_ms % ms == 0), "second")
        count = min_interval_ms / _UNITS[unit]
        gap = f"{count:g} {unit}{'' if count == 1 else 's'}"
        raise InvalidSchedule(f"The schedule runs too often. Leave at least {gap} between runs.", field)


def _check_timezone(name: str) -> None:
    try:
        # These files depend on the host, so masters could disagree about them.
        if len(name) <= MAX_TIMEZONE and not name.startswith(("localtime", "posix", "right/")):
            zone_of(name)
            return
    except ConfigError:
        pass
    raise InvalidSchedule('The time zone is not known. Enter a name such as "Europe/Berlin".', "timezone")
