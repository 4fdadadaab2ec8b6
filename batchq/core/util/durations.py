"""Durations as applications give them."""

import re
from datetime import UTC, datetime, timedelta

#: Seconds, a timedelta, or text such as "500ms", "30s", "5m", "1h" or "2d".
Duration = float | timedelta | str

SECOND, MINUTE, HOUR, DAY = 1000, 60_000, 3_600_000, 86_400_000

_DURATION = re.compile(r"(\d+)(?:\.(\d+))? ?(ms|s|m|h|d)?", re.ASCII)
_UNITS_MS = {"ms": 1, "s": SECOND, "m": MINUTE, "h": HOUR, "d": DAY}


def parse_duration_ms(text: str) -> int:
    """Convert text to milliseconds, rounding up. A number without a unit is seconds. Raises ValueError."""
    if (match := _DURATION.fullmatch(text.strip())) is None:
        raise ValueError("invalid duration")
    whole, decimals, unit = match.groups("")
    denominator: int = 10 ** len(decimals)
    return -(-int(whole + decimals) * _UNITS_MS[unit or "s"] // denominator)


def retry_after_s(text: str | None, now: datetime) -> float | None:
    """Return the seconds that a Retry-After header asks for, or None if it is missing or invalid."""
    from email.utils import parsedate_to_datetime

    if not text:
        return None
    text = text.strip()
    if text.isascii() and text.replace(".", "", 1).isdigit():
        return min(float(text), 999_999_999)
    try:
        at = parsedate_to_datetime(text)
    except ValueError, OverflowError:
        return None
    return max(0.0, ((at if at.tzinfo else at.replace(tzinfo=UTC)) - now).total_seconds())
