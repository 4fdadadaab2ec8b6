"""Applies the time zones of Parquet columns with `zoneinfo`.

pyarrow knows no summer time after 2037, and ignores the `tzdata` package.
"""

import re
from datetime import UTC, datetime, timedelta, tzinfo
from functools import cache
from zoneinfo import ZoneInfo

import pyarrow as pa

from batchq.features.imports.readers.rows import InputRefused, shorten

_PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
#: Python's dates end in the years 1 and 9999. The calendar repeats after 400 years.
_EARLIEST_S, _LATEST_S, _CYCLE_S = -62_000_000_000, 250_000_000_000, 146_097 * 86_400


def zone_named(name: str, column: str) -> tzinfo:
    """Return the zone for Arrow's name or offset. Raises InputRefused."""
    try:
        if name == "UTC":
            return UTC
        if re.fullmatch(r"[+-]\d\d:?\d\d", name):
            return datetime.strptime(name, "%z").tzinfo or UTC
        return ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise InputRefused(
            f"This host lacks the time zone {shorten(name)!r} of the column {shorten(column)!r}. Install tzdata."
        ) from None


def local_times(column: pa.ChunkedArray, zone: tzinfo) -> list[str | None]:
    """Return timestamps in ISO 8601, with the zone's offset and with 0, 3, 6 or 9 decimal places."""
    per_second = _PER_SECOND[column.type.unit]
    seconds: list[int | None] = []
    ends = []
    for instant in column.cast(pa.int64()).to_pylist():
        if instant is None:
            seconds.append(None)
            ends.append("")
            continue
        second, fraction = divmod(instant, per_second)
        minutes = 0 if zone is UTC else _offset_minutes(second, zone)
        seconds.append(second + 60 * minutes)
        ends.append(_fraction_text(fraction * 10**9 // per_second) + _offset_text(minutes))
    clocks = pa.array(seconds, pa.timestamp("s")).cast(pa.string()).to_pylist()
    return [clock and clock.replace(" ", "T") + end for clock, end in zip(clocks, ends, strict=True)]


def _offset_minutes(second: int, zone: tzinfo) -> int:
    """Local mean time has seconds in its offset, which ISO 8601 lacks."""
    if second > _LATEST_S:
        second = _LATEST_S - (_LATEST_S - second) % _CYCLE_S
    moment = _EPOCH + timedelta(seconds=max(second, _EARLIEST_S))
    return int((moment.astimezone(zone).utcoffset() or timedelta()).total_seconds() / 60)


def _fraction_text(nanoseconds: int) -> str:
    return f".{nanoseconds:09}".removesuffix("000").removesuffix("000") if nanoseconds else ""


@cache
def _offset_text(minutes: int) -> str:
    sign = "+" if minutes > 0 else "-"
    return f"{sign}{abs(minutes) // 60:02}:{abs(minutes) % 60:02}" if minutes else "Z"
