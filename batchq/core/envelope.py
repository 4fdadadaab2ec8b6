"""Builds new jobs, from a call or from an envelope: the JSON object that describes a job in an import or inbox file."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Any, NamedTuple

from batchq.core.arity import Arity
from batchq.core.clock import MAX_FIRE_MS
from batchq.core.payload import pack_arguments, pack_fields, pack_parsed_arguments
from batchq.core.policy import EXPIRES, Policy
from batchq.core.policy_options import make_policy
from batchq.core.registry import DEFAULT_QUEUE, NAME, JobOptions
from batchq.core.setting_types import MAX_COUNT
from batchq.errors import ConfigError
from batchq.job import NewJob, check_id, new_id, pack_row

#: A (delay_ms, fire_ms) pair that overrides the options for one job.
When = tuple[int, int | None] | None

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)


def fire_ms_of(at: object) -> int:
    """Convert an aware datetime to a due time, rounded up to a millisecond. Raises ConfigError."""
    if not isinstance(at, datetime):
        raise ConfigError(f"at: expected an aware datetime, found {type(at).__name__}. For a delay, use enqueue_in.")
    if at.utcoffset() is None:
        raise ConfigError(f"at: {at.isoformat()} has no time zone. Use datetime.now(UTC) or pass tzinfo.")
    return check_fire(-((_EPOCH - at) // _MS), "at")


def check_fire(fire_ms: int, name: str) -> int:
    """Return the due time. Raises ConfigError if it is too late to be stored."""
    if fire_ms > MAX_FIRE_MS:
        raise ConfigError(f"{name}: cannot schedule a job after 7 September 2039. Choose an earlier time.")
    return fire_ms


class JobBuilder:
    """Builds the jobs of one handler with one set of options. `pack` serializes the arguments as row fields."""

    def __init__(
        self,
        name: str,
        options: JobOptions,
        arity: Arity | None = None,
        pack: Callable[[Sequence[Any], Mapping[str, Any]], bytes] = pack_arguments,
    ) -> None:
        self._name, self._options, self._arity, self._pack = name, options, arity, pack
        if options.policy is not None and options.policy.expires:
            name += EXPIRES
        #: The start of every row, without the policy and the closing brace.
        self.head = pack_row(
            name, max_attempts=options.max_attempts, timeout_ms=options.timeout_ms, keep_ms=options.keep_ms
        )[:-1]

    def build(
        self,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        job_id: str | None,
        max_payload: int,
        fields: bytes = b"",
        when: When = None,
    ) -> NewJob:
        """`fields` are extra row fields from `pack_fields`.

        Raises TypeError or ValueError for invalid arguments, and ConfigError if the job is too large.
        """
        if self._arity is not None:
            self._arity.check(args, kwargs)
        options, packed = self._options, self._pack(args, kwargs)
        delay_ms, fire_ms = when or (options.delay_ms, options.fire_ms)
        if (policy := options.policy) is None:
            row = self.head + fields + packed
        else:
            row = policy.row_head(self._name, args, kwargs, packed) + self.head[1:] + fields + packed
            delay_ms = policy.delay_ms(delay_ms, fire_ms)
        if len(row) > max_payload:
            raise ConfigError(
                f"{self._name}: this job takes {len(row)} bytes, but max_payload is {max_payload}. "
                "Store the data elsewhere and pass a reference, or raise max_payload."
            )
        values = (job_id or new_id(), row, options.priority, delay_ms, fire_ms, job_id is not None, "")
        # Bypassing the named tuple's constructor saves a Python call per job.
        return tuple.__new__(NewJob, values)


class Key(NamedTuple):
    """The valid values of an envelope key."""

    expected: str
    accepts: Callable[[Any], object]


def integer(least: int, most: int) -> Key:
    return Key(f"a whole number from {least} to {most}", lambda value: type(value) is int and least <= value <= most)


_STRING = Key("a string", lambda value: type(value) is str)
_LIST = Key("a list", lambda value: type(value) is list)
_OBJECT = Key("an object", lambda value: type(value) is dict)
_TIME = integer(0, MAX_FIRE_MS)
_SECONDS = Key("seconds", lambda value: type(value) in (int, float))
_TEN_YEARS_MS = 3660 * 86_400_000

#: Keys that are copied to the row unchanged.
_ROW_KEYS = {"metadata": _OBJECT, "typed": _LIST, "trace": _STRING, "otel": _OBJECT}
KEYS: dict[str, Key] = {
    "v": Key("1", lambda value: type(value) is int and value == 1),
    "job": Key("the handler's name", lambda value: type(value) is str and NAME.fullmatch(value)),
    "args": _LIST,
    "kwargs": _OBJECT,
    "id": _STRING,
    "queue": _STRING,
    "priority": integer(-100, 100),
    "delay": Key(
        "a non-negative number of seconds",
        lambda value: type(value) in (int, float) and 0 <= value <= MAX_FIRE_MS // 1000,
    ),
    "delay_ms": _TIME,
    "at": Key(f"{_TIME.expected} or an ISO 8601 time", lambda value: type(value) is str or _TIME.accepts(value)),
    "fire_ms": _TIME,
    "max": integer(1, MAX_COUNT),
    "max_attempts": integer(1, MAX_COUNT),
    "timeout": integer(1, _TEN_YEARS_MS),
    "keep": integer(0, _TEN_YEARS_MS),
    "given": Key("true or false", lambda value: type(value) is bool),
    "unique": Key("a string, true or false", lambda value: type(value) in (str, bool)),
    "unique_until": _STRING,
    "debounce": _SECONDS,
    "max_wait": _SECONDS,
    "expires": _SECONDS,
    "deadline_ms": _TIME,
    **_ROW_KEYS,
}
#: Keys with a job's history, as `batchq export` and `batchq jobs --json` write them. They do not affect a new job.
_HISTORY = frozenset(
    (
        *("state", "attempts", "attempt", "enqueued_ms", "forgiven", "crashes", "lost", "error", "errors", "reason"),
        *("died_ms", "worker", "cancel", "result", "expires_ms", "since", "t", "batch"),
        *("cursor", "progress"),
    )
)
_EXCLUSIVE = (
    frozenset(("delay", "delay_ms", "at", "fire_ms")),
    frozenset(("max", "max_attempts")),
    frozenset(("expires", "deadline_ms")),
)


def parse_envelope(
    envelope: object,
    defaults: JobOptions,
    *,
    now_ms: int,
    max_payload: int,
    handler: str | None = None,
    keys: Mapping[str, Key] = KEYS,
    on_unknown: Callable[[str], object] | None = None,
) -> tuple[str, NewJob]:
    """Return the queue and the job of a parsed envelope. Null counts as absent. Raises ValueError or ConfigError.

    An unknown key is an error. With `on_unknown`, it is reported to that function and kept in the row instead.
    """
    if type(envelope) is not dict:
        raise ValueError(f"expected an object, found {type(envelope).__name__}")
    line: dict[str, Any] = {}
    fields: dict[str, Any] = {}
    for key, value in envelope.items():
        if (rule := keys.get(key)) is None:
            if value is not None and key not in _HISTORY:
                if on_unknown is None:
                    raise ValueError(describe_unknown(key))
                on_unknown(key)
            if on_unknown is not None:
                fields[key] = value
        elif value is not None:
            if not rule.accepts(value):
                raise ValueError(f"{key}: expected {rule.expected}, found {value!r:.60}")
            (fields if key in _ROW_KEYS else line)[key] = value
    for group in _EXCLUSIVE:
        if len(found := group.intersection(line)) > 1:
            raise ValueError(f"{', '.join(sorted(found))}: use only one of these keys")
    if (name := line.get("job", handler)) is None:
        raise ValueError("job: expected the handler's name, found none")
    at = line.get("at", line.get("fire_ms"))
    if type(at) is str:
        try:
            at = fire_ms_of(datetime.fromisoformat(at))
        except ValueError:
            raise ValueError(f"at: expected an ISO 8601 time with a time zone, found {at!r:.60}") from None
    delay_ms = math.ceil(line["delay"] * 1000) if "delay" in line else line.get("delay_ms", defaults.delay_ms)
    attempts = line.get("max", line.get("max_attempts", defaults.max_attempts))
    if at is not None:
        delay_ms = 0
    elif delay_ms:
        check_fire(now_ms + delay_ms, "delay")
    queue, priority = line.get("queue", defaults.queue or DEFAULT_QUEUE), line.get("priority", defaults.priority)
    policy = _policy(line, defaults.policy)
    build = _builder(name, queue, priority, attempts, line.get("timeout"), line.get("keep"), policy).build
    job_id = check_id(line["id"]) if "id" in line else None
    args, kwargs = line.get("args", ()), line.get("kwargs", {})
    return queue, build(args, kwargs, job_id, max_payload, pack_fields(fields), (delay_ms, at))


@lru_cache(maxsize=64)
def _builder(
    name: str,
    queue: str,
    priority: int,
    attempts: int | None,
    timeout_ms: int | None,
    keep_ms: int | None,
    policy: Policy | None,
) -> JobBuilder:
    """The lines of a file mostly share their handler and options."""
    options = JobOptions(
        queue, priority, None, attempts and min(attempts, MAX_COUNT), timeout_ms, keep_ms, policy=policy
    )
    return JobBuilder(name, options, None, pack_parsed_arguments)


def _policy(line: Mapping[str, Any], default: Policy | None) -> Policy | None:
    get = line.get
    expires = _EPOCH + line["deadline_ms"] * _MS if "deadline_ms" in line else get("expires")
    return make_policy(default, get("unique"), get("unique_until"), get("debounce"), get("max_wait"), expires)


def describe_unknown(key: str) -> str:
    from difflib import get_close_matches

    near = get_close_matches(key[:60], KEYS, n=1)
    return f"unknown key {key!r:.60}; " + (f"did you mean {near[0]}?" if near else "put arguments in args or kwargs")
