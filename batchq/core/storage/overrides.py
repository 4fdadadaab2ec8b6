"""Overrides: a rate or a concurrency limit, set at run time, that replaces the one in the code.

The store keeps an override under the name of its limiter. Workers still send the code's values with each admission, and
the store applies the override to them. It therefore ends exactly on time, and no worker has to load the overrides.

A worker needs to know only a little, such as that a handler without limits now has one. Each override has tags for
this, and every claim returns the distinct tags of its queue. Their number does not grow with the number of keys.

    all OWNER      A limiter with this name applies to all jobs of the handler or queue.
    rate OWNER     One of its limiters has a rate, so a job is admitted just before it starts.
    limit OWNER    One of its limiters has a concurrency limit.
"""

import re
from dataclasses import astuple, dataclass

_RECORD = re.compile(r"(\d{1,15}(?: \d{1,15}){6})(?:\n.+)+")
_UNITS_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}


@dataclass(frozen=True, slots=True)
class Override:
    """A limiter's override. If its `limit` or `rate` is 0, the code's applies."""

    limit: int = 0
    rate: int = 0
    period_ms: int = 0
    #: When it ends, by the store's clock. 0 if it lasts until it is reset.
    until_ms: int = 0
    #: The code's values, from the last job that asked for admission, or else from when the override was set.
    code_limit: int = 0
    code_rate: int = 0
    code_period_ms: int = 0

    def applies_at(self, now_ms: int) -> bool:
        return not self.until_ms or now_ms < self.until_ms

    def apply(self, limit: int, rate: int, period_ms: int) -> tuple[int, int, int]:
        """Take the code's values, and return those that are in force."""
        if self.rate:
            rate, period_ms = self.rate, self.period_ms
        return self.limit or limit, rate, period_ms

    @property
    def text(self) -> str:
        return describe_limits(self.limit, self.rate, self.period_ms)

    @property
    def code_text(self) -> str:
        return describe_limits(self.code_limit, self.code_rate, self.code_period_ms)

    def tags(self, name: str, owner: str) -> list[str]:
        """Return the tags under which the stores keep this override.

        `name` is that of the limiter, and `owner` that of its handler, or "queue NAME".
        """
        kinds = {"all": name == owner, "rate": self.rate, "limit": self.limit}
        return [f"{kind} {owner}" for kind, applies in kinds.items() if applies]


def format_rate(rate: int, period_ms: int) -> str:
    """Return a rate exactly, in a spelling that can be entered again, such as "100/90s"."""
    unit = next(unit for unit, size in _UNITS_MS.items() if period_ms % size == 0)
    return f"{rate}/{period_ms // _UNITS_MS[unit]}{unit}"


def describe_limits(limit: int, rate: int, period_ms: int) -> str:
    """Return a text such as "limit 5, rate 100/1s"."""
    parts = []
    if limit:
        parts.append(f"limit {limit}")
    if rate:
        parts.append(f"rate {format_rate(rate, period_ms)}")
    return ", ".join(parts) or "no limit"


def format_record(override: Override, tags: list[str]) -> str:
    """Return the stored text: the numbers in the first line, and then one tag per line."""
    return "\n".join((" ".join(map(str, astuple(override))), *tags))


def parse_record(text: str) -> Override | None:
    """Return None for a damaged record."""
    match = _RECORD.fullmatch(text)
    return match and Override(*map(int, match[1].split()))


def tags_in(record: str) -> list[str]:
    return record.split("\n")[1:]


def owner_in(record: str) -> str:
    return tags_in(record)[0].partition(" ")[2]
