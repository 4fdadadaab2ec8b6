"""Validates the options `unique`, `unique_until`, `debounce`, `max_wait` and `expires`."""

from __future__ import annotations

import inspect
from dataclasses import replace
from datetime import datetime
from typing import Any, Literal

from batchq.core.clock import MAX_FIRE_MS
from batchq.core.policy import Policy, Unique
from batchq.core.registry import Duration, check_duration
from batchq.errors import ConfigError

Expires = Duration | datetime | Literal[False]

_NONE = Policy()


def make_policy(
    base: Policy | None,
    unique: Unique | None,
    unique_until: str | None,
    debounce: Duration | None,
    max_wait: Duration | None,
    expires: Expires | None,
) -> Policy | None:
    """Apply options to `base`. None keeps a value, and False turns it off. Raises ConfigError."""
    if (unique, unique_until, debounce, max_wait, expires) == (None,) * 5:
        return base
    base = base or _NONE
    changes: dict[str, Any] = {} if expires is None else _expiry(expires)
    if unique is not None:
        changes["unique"] = _check_unique(unique)
    if unique is False:
        changes["until_start"] = False
    if unique is False or debounce is False:
        changes |= {"debounce_ms": 0, "max_wait_ms": 0}
    if debounce is not None and debounce is not False:
        changes["debounce_ms"] = check_duration(debounce, "debounce")
        changes.setdefault("unique", base.unique or True)
    if max_wait is not None:
        changes["max_wait_ms"] = check_duration(max_wait, "max_wait")
    if unique_until is not None:
        if unique_until not in ("end", "start"):
            raise ConfigError(f'unique_until: expected "end" or "start", found {unique_until!r:.100}')
        changes["until_start"] = unique_until == "start"
    policy = replace(base, **changes)
    if not policy.unique and (unique_until or policy.debounce_ms):
        name = "unique_until" if unique_until else "debounce"
        raise ConfigError(f'{name}: the job has no unique key. Use unique=True or unique="key".')
    if policy.debounce_ms and unique_until == "end":
        raise ConfigError("unique_until: a debounced job holds its key only until it starts. Remove unique_until.")
    if policy.max_wait_ms and not 0 < policy.debounce_ms <= policy.max_wait_ms:
        raise ConfigError("max_wait: this limits a debounce. Set debounce to a duration of at most max_wait.")
    policy.delay_ms(0, None)
    return policy if policy.unique or policy.expires else None


def _check_unique(unique: Unique) -> Unique:
    if isinstance(unique, bool) or (isinstance(unique, str) and unique):
        return unique
    if callable(unique) and not inspect.iscoroutinefunction(unique):
        return unique
    raise ConfigError(
        f"unique: expected True, a non-empty string or a synchronous function of the arguments, found {unique!r:.100}"
    )


def _expiry(expires: Expires) -> dict[str, Any]:
    if not isinstance(expires, datetime):
        return {"ttl_ms": 0 if expires is False else check_duration(expires, "expires"), "deadline_ms": None}
    if expires.utcoffset() is None:
        raise ConfigError(f"expires: {expires.isoformat()} has no time zone. Use datetime.now(UTC) or pass tzinfo.")
    return {"ttl_ms": 0, "deadline_ms": max(0, min(round(expires.timestamp() * 1000), MAX_FIRE_MS))}
