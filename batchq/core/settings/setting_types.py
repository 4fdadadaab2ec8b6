"""Parsers and formatters for setting values: durations, sizes, counts and names.

Each type parses one value from a flag, variable, file or code, or raises InvalidValue. It knows neither the setting's
name nor its source; `config` adds both to the error.
"""

import math
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

from batchq.core.util.durations import DAY as DAY
from batchq.core.util.durations import HOUR as HOUR
from batchq.core.util.durations import MINUTE as MINUTE
from batchq.core.util.durations import SECOND as SECOND
from batchq.core.util.durations import parse_duration_ms
from batchq.errors import ConfigError, milliseconds
from batchq.job import check_queue

KIB, MIB = 1 << 10, 1 << 20
#: The maximum number of attempts, crashes or jobs.
MAX_COUNT = 2**31 - 1
#: A value of `max_attempts`. It is stored as MAX_COUNT.
UNLIMITED = "unlimited"

_SIZE = re.compile(r"(\d+(?:\.\d+)?) ?([KMGkmg]i?)?[Bb]?", re.ASCII)
# No leading zero, which other programs read as octal, and no more digits than int() accepts.
_COUNT = re.compile(r"0|[1-9]\d{0,18}", re.ASCII)
_UNITS_BYTES = {"": 1, "k": KIB, "m": MIB, "g": 1 << 30}


class InvalidValue(Exception):
    """An invalid setting value, with the problem and a suggestion. The caller adds the key and the source."""

    def __init__(self, problem: str, example: str) -> None:
        super().__init__(problem)
        self.problem, self.example = problem, example


def duration_ms(value: object) -> int:
    """Convert "30s", "5m", "1h", "2d", "500ms", a number of seconds or a timedelta to milliseconds, rounding up.

    Raises ValueError for an invalid duration.
    """
    if isinstance(value, str):
        return parse_duration_ms(value)
    if isinstance(value, timedelta) or (isinstance(value, int | float) and not isinstance(value, bool)):
        seconds = value.total_seconds() if isinstance(value, timedelta) else value
        if not math.isfinite(seconds) or seconds < 0:
            raise ValueError("negative or not finite")
        return milliseconds(value)
    raise ValueError("invalid duration")


def size_bytes(value: object) -> int:
    """Convert "64KiB", "1MiB", "1G" (all powers of 1024) or an integer to bytes. Raises ValueError if invalid."""
    if isinstance(value, str):
        match = _SIZE.fullmatch(value.strip())
        if match is None:
            raise ValueError("invalid size")
        count, denominator = _as_fraction(match[1])
        return count * _UNITS_BYTES[(match[2] or "")[:1].lower()] // denominator
    if isinstance(value, int) and not isinstance(value, bool) and value >= 0:
        return value
    raise ValueError("invalid size")


def _as_fraction(number: str) -> tuple[int, int]:
    """Return a decimal number as (numerator, denominator)."""
    whole, _, parts = number.partition(".")
    return int(whole + parts), 10 ** len(parts)


def show_duration(ms: int) -> str:
    """Format a duration in the largest unit that divides it: 30d, 1h, 90s, 1500ms."""
    for unit, size in (("d", DAY), ("h", HOUR), ("m", MINUTE), ("s", SECOND)):
        if ms and ms % size == 0:
            return f"{ms // size}{unit}"
    return f"{ms}ms" if ms else "0s"


def show_size(size: int) -> str:
    """Format a size in the largest unit that divides it: 1MiB, 64KiB, 1000."""
    for unit, one in (("GiB", 1 << 30), ("MiB", MIB), ("KiB", KIB)):
        if size and size % one == 0:
            return f"{size // one}{unit}"
    return str(size)


# Every process creates these classes, and each generated method adds to the time of its first send.
@dataclass(eq=False, repr=False)
class Duration:
    low: int = 1
    high: int = 366 * DAY
    optional: bool = False
    example: str = "30s or 30"

    def read(self, value: object, text: bool) -> int | None:
        if self.optional and _is_none(value):
            return None
        try:
            ms = duration_ms(value)
        except ValueError:
            raise InvalidValue("is not a valid duration", self.example) from None
        if ms < self.low:
            raise InvalidValue("is too short", f"at least {show_duration(self.low)}")
        if ms > self.high:
            raise InvalidValue("is too long", f"at most {show_duration(self.high)}")
        return ms

    def show(self, value: Any) -> str:
        return "none" if value is None else show_duration(value)


@dataclass(eq=False, repr=False)
class DurationOr:
    """A duration, or one of a set of keywords."""

    words: tuple[str, ...]

    def read(self, value: object, text: bool) -> str | int | None:
        if isinstance(value, str) and value.strip().lower() in self.words:
            return value.strip().lower()
        return Duration(example=f"{', '.join(self.words)}, 30s or 30").read(value, text)

    def show(self, value: Any) -> str:
        return value if isinstance(value, str) else show_duration(value)


@dataclass(eq=False, repr=False)
class Size:
    low: int = 1
    high: int = 1 << 62
    optional: bool = False

    def read(self, value: object, text: bool) -> int | None:
        if self.optional and _is_none(value):
            return None
        try:
            size = size_bytes(value)
        except ValueError:
            raise InvalidValue("is not a valid size", "64KiB, 1MiB or a number of bytes") from None
        if not self.low <= size <= self.high:
            raise InvalidValue("is out of range", f"{show_size(self.low)} to {show_size(self.high)}")
        return size

    def show(self, value: Any) -> str:
        return "none" if value is None else show_size(value)


@dataclass(eq=False, repr=False)
class Count:
    low: int = 1
    high: int = MAX_COUNT
    optional: bool = False
    what: str = "whole number"
    #: The example in error messages. Defaults to a small number.
    example: str = ""

    def read(self, value: object, text: bool) -> int | None:
        if self.optional and _is_none(value):
            return None
        if text and isinstance(value, str) and _COUNT.fullmatch(value.strip()):
            value = int(value)
        if isinstance(value, bool) or not isinstance(value, int) or not self.low <= value <= self.high:
            raise InvalidValue(
                f"is not a valid {self.what} from {self.low} to {self.high}",
                self.example or str(min(max(4, self.low), self.high)),
            )
        return value

    def show(self, value: Any) -> str:
        return "none" if value is None else str(value)


class CountOrRange(Count):
    """A count, or MIN:MAX, which is read as a pair."""

    def read(self, value: object, text: bool) -> Any:
        if not isinstance(value, str) or ":" not in value:
            return super().read(value, text)
        with suppress(InvalidValue, ValueError):
            low, high = (Count.read(self, part, text=True) or 0 for part in value.split(":"))
            if low <= high:
                return low if low == high else (low, high)
        raise InvalidValue(f"is not a valid range from {self.low} to {self.high}", "MIN:MAX, such as 2:16")

    def show(self, value: Any) -> str:
        return ":".join(map(str, value)) if isinstance(value, tuple) else str(value)


class Attempts(Count):
    """A count, or "unlimited"."""

    def read(self, value: object, text: bool) -> int | None:
        return MAX_COUNT if value == UNLIMITED else super().read(value, text)

    def show(self, value: Any) -> str:
        return UNLIMITED if value == MAX_COUNT else str(value)


@dataclass(eq=False, repr=False)
class Flag:
    def read(self, value: object, text: bool) -> bool:
        if isinstance(value, bool):
            return value
        if text and isinstance(value, str) and value.strip().lower() in ("1", "true", "yes", "on"):
            return True
        if text and isinstance(value, str) and value.strip().lower() in ("0", "false", "no", "off"):
            return False
        raise InvalidValue("is neither true nor false", "true or false")

    def show(self, value: Any) -> str:
        return "true" if value else "false"


@dataclass(eq=False, repr=False)
class Choice:
    words: tuple[str, ...]

    def read(self, value: object, text: bool) -> str:
        if isinstance(value, str) and value.strip().lower() in self.words:
            return value.strip().lower()
        raise InvalidValue("is not a valid choice", f"one of {', '.join(self.words)}")

    def show(self, value: Any) -> str:
        return str(value)


@dataclass(eq=False, repr=False)
class Text:
    pattern: re.Pattern[str]
    what: str
    example: str
    optional: bool = False
    #: Whether the value is a path. In a file, a relative path is resolved against that file's directory.
    path: bool = False

    def read(self, value: object, text: bool) -> str | None:
        if self.optional and value is None:
            return None
        plain = os.fspath(value) if isinstance(value, os.PathLike) else value
        if isinstance(plain, str) and self.pattern.fullmatch(plain):
            return plain
        raise InvalidValue(f"is not a valid {self.what}", self.example)

    def show(self, value: Any) -> str:
        return "none" if value is None else str(value)


class StoreUrl(Text):
    """Converts the Redis URL schemes of valkey-py and Celery to those of redis-py."""

    def read(self, value: object, text: bool) -> str | None:
        # A URL read from a secret file often ends in a newline. Whitespace in a spool path is significant.
        if isinstance(value, str) and not value.startswith("spool:"):
            url = re.sub(r"^valkey", "redis", value.strip())
            scheme, _, rest = url.partition("://")
            if scheme == "redis+socket":
                url = "unix://" + re.sub(r"(?<=[?&])virtual_host=", "db=", rest)
            elif scheme == "sentinel":
                raise InvalidValue(
                    "does not name the primary", f"{_sentinel_url(url)}, where NAME is Celery's master_name"
                )
            value = url
        elif not isinstance(value, str | os.PathLike) and self.pattern.fullmatch(str(value)):
            raise InvalidValue("is not a string", "str(...)")
        return super().read(value, text)


def _sentinel_url(celery_url: str) -> str:
    """Return the equivalent of Celery's Sentinel URL, with placeholders for the credentials and the primary's name."""
    hosts = []
    for part in celery_url.rstrip(";").split(";"):
        match = re.fullmatch(r"sentinel://(?:([^/?#]*)@)?([\w.:\[\]-]+)(/\d+)?/?", part)
        if match is None:
            return "redis+sentinel://HOST:PORT,HOST:PORT/NAME/DB"
        userinfo, host, db = match.groups("")
        hosts.append(host)
    if userinfo:
        userinfo = ":PASSWORD@" if userinfo.startswith(":") else "USER:PASSWORD@"
    return f"redis+sentinel://{userinfo}{','.join(hosts)}/NAME{db}"


@dataclass(eq=False, repr=False)
class Queues:
    """Queues with weights: a string such as `critical:5,default`, a list of `name[:weight]`, or a table.

    If `bare` is set, the numbers are not weights. A number alone then belongs to the queue `bare`, and every name needs
    a number.
    """

    high: int = 100
    bare: str = ""
    example: str = "critical:5,default"

    def read(self, value: object, text: bool) -> tuple[tuple[str, int], ...]:
        out: dict[str, int] = {}
        for name, weight in self._pairs(value):
            if name in out:
                raise InvalidValue(f"names {name} twice", "each queue once")
            if isinstance(weight, bool) or not isinstance(weight, int) or not 1 <= weight <= self.high:
                what = "number" if self.bare else "weight"
                raise InvalidValue(f"gives {name} the {what} {weight!r:.40}", f"a whole number from 1 to {self.high}")
            try:
                out[name if name == self.bare else check_queue(name)] = int(weight)
            except ConfigError as error:
                raise InvalidValue("contains an invalid queue name", str(error).rpartition("; use ")[2]) from None
        return tuple(out.items())

    def _pairs(self, value: object) -> Iterator[tuple[Any, Any]]:
        if self.bare and isinstance(value, int):
            yield self.bare, value
            return
        if isinstance(value, str):
            value = [part.strip() for part in value.split(",")]
        if isinstance(value, Mapping):
            yield from value.items()
        elif isinstance(value, Sequence):
            for item in value:
                yield self._pair(item)
        else:
            raise InvalidValue("is not a valid list of queues", self.example)

    def _pair(self, item: object) -> tuple[Any, Any]:
        if isinstance(item, tuple) and len(item) == 2:
            return item
        if not isinstance(item, str):
            raise InvalidValue("is not a valid list of queues", self.example)
        name, colon, weight = item.partition(":")
        if not colon and self.bare:
            return (self.bare, int(name)) if _COUNT.fullmatch(name) else (name, None)
        if not colon:
            return name, 1
        return name, int(weight) if _COUNT.fullmatch(weight) else weight

    def show(self, value: Any) -> str:
        if not value:
            return "none"
        return ",".join(str(weight) if name == self.bare else f"{name}:{weight}" for name, weight in value)


class DedicatedQueue(NamedTuple):
    queue: str
    processes: int = 1
    concurrency: int = 1

    def __str__(self) -> str:
        sizes = {"processes": self.processes, "concurrency": self.concurrency}
        return self.queue + "".join(f":{key}={size}" for key, size in sizes.items() if size > 1)


@dataclass(eq=False, repr=False)
class Dedicated:
    """Queues with their own workers: a table of tables, or text such as `mail,webhooks:processes=2:concurrency=200`."""

    max_processes: int
    max_concurrency: int

    def read(self, value: object, text: bool) -> tuple[DedicatedQueue, ...]:
        if _is_none(value):
            return ()
        if text and isinstance(value, str):
            example = "{0}:processes=2 or {0}:concurrency=200"
            pairs = [self._parse(part) for part in value.split(",")]
        else:
            example = "a table such as {0} = {{ processes = 2 }} or {0} = {{ concurrency = 200 }}"
            if not isinstance(value, Mapping):
                raise InvalidValue("is not a table of queues", example.format("QUEUE"))
            pairs = list(value.items())
        # This refuses a name that is invalid or repeated.
        queues = Queues().read([(name, 1) for name, _ in pairs], text)
        entries = [
            self._entry(queue, sizes, example.format(queue))
            for (queue, _), (_, sizes) in zip(queues, pairs, strict=True)
        ]
        return tuple(sorted(entries))

    def _parse(self, part: str) -> tuple[str, object]:
        """Return the queue and its sizes. Sizes that are not distinct KEY=N pairs stay text, which `_entry` refuses."""
        name, *words = part.strip().split(":")
        if "=" in name:
            raise InvalidValue(f"has no queue and colon before {name:.40}", "QUEUE:processes=2:concurrency=200")
        sizes: dict[str, object] = {}
        for word in words:
            key, equals, size = word.partition("=")
            if not equals or key in sizes:
                return name, ":".join(words)
            sizes[key] = int(size) if _COUNT.fullmatch(size) else size
        return name, sizes

    def _entry(self, queue: str, sizes: object, example: str) -> DedicatedQueue:
        if not isinstance(sizes, Mapping):
            raise InvalidValue(f"gives the queue {queue} only the value {sizes!r:.40}", example)
        limits = {"processes": self.max_processes, "concurrency": self.max_concurrency}
        for key, size in sizes.items():
            if key not in limits:
                raise InvalidValue(f"gives {queue} the unknown key {key!r:.40}", example)
            if isinstance(size, bool) or not isinstance(size, int) or not 1 <= size <= limits[key]:
                raise InvalidValue(f"gives {queue} the {key} {size!r:.40}", f"a whole number from 1 to {limits[key]}")
        return DedicatedQueue(queue, **{key: int(size) for key, size in sizes.items()})

    def show(self, value: Any) -> str:
        return ",".join(map(str, value)) or "none"


Kind = Duration | DurationOr | Size | Count | Flag | Choice | Text | Queues | Dedicated


def _is_none(value: object) -> bool:
    return value is None or (isinstance(value, str) and value.strip().lower() == "none")
