"""The job options: how each is checked, where it applies, its envelope keys, and which combinations are refused.

To add an option, add a row to `OPTIONS`, a field to `HandlerSpec` or `JobOptions`, and a parameter to the public
signatures. docs/reference/options.md lists the options.
"""

import inspect
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from importlib.util import find_spec
from typing import Any, Literal, NamedTuple

from batchq.backoff import as_backoff
from batchq.core.formats.blobs import NO_BLOBS, Blobs
from batchq.core.formats.record import MAX_WEIGHT
from batchq.core.handlers.limits import Limit
from batchq.core.handlers.mistakes import warn_of_changed_value
from batchq.core.handlers.policy import Policy, check_label
from batchq.core.handlers.registry import Duration, HandlerSpec, Keep, check_count, check_duration, check_name
from batchq.core.settings.setting_types import MAX_COUNT, UNLIMITED
from batchq.core.util.clock import MAX_FIRE_MS
from batchq.core.util.definitions import place
from batchq.core.util.functions import check_sync, is_async, is_generator
from batchq.core.util.scalars import plain_value
from batchq.core.util.stored_names import name_part
from batchq.core.values.annotations import needs_pydantic
from batchq.core.values.arguments import ArgumentTypes
from batchq.core.values.arity import Arity
from batchq.errors import ConfigError, milliseconds
from batchq.job import check_id, check_priority, check_queue, key_text

Attempts = int | Literal["unlimited"]
Expires = Duration | datetime | Literal[False]
#: Something other than an enqueue call that creates a job.
Use = Literal["step", "schedule", "callback", "map"]

MAX_BATCH = 10_000
MAX_LINGER_MS = 60_000

_TEN_YEARS_MS = 3660 * 86_400_000
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
_UNIQUE_VALUES = "True, a non-empty string or a synchronous function of the arguments"


class JobOptions(NamedTuple):
    """The checked options of a call. None leaves the value to the handler or the settings."""

    queue: str | None = None
    priority: int = 0
    job_id: str | None = None
    max_attempts: int | None = None
    timeout_ms: int | None = None
    keep_ms: Keep | None = None
    delay_ms: int = 0
    #: An absolute due time, instead of a delay.
    fire_ms: int | None = None
    #: "raise", "spool", or the milliseconds to wait for room.
    when_full: str | int | None = None
    policy: Policy | None = None
    #: If the producer lacks the handler's code, the `_PRODUCER_OPTIONS` that the call gives.
    by_name: frozenset[str] | None = None


#: The options of a handler that only a producer with its code can apply.
_PRODUCER_OPTIONS = frozenset(("queue", "priority", "unique", "debounce", "expires", "group", "sequence"))
#: The options of a call that is made without the handler's code.
BY_NAME = JobOptions(by_name=frozenset())


# -- checks: each takes a value and its option's name, and returns the internal value or raises ConfigError ------------


def _invalid(name: str, expected: str, value: object) -> ConfigError:
    return ConfigError(f"{name}: expected {expected}, found {value!r:.100}")


def _expect(expected: str, accepts: Callable[[Any], object]) -> Callable[[Any, str], Any]:
    def check(value: Any, name: str) -> Any:
        if not accepts(value):
            raise _invalid(name, expected, value)
        return value

    return check


_flag = _expect("True or False", lambda value: isinstance(value, bool))


def _limits(value: object, name: str) -> list[Limit]:
    if isinstance(value, Iterable) and not isinstance(value, str):
        value = list(value)
        if all(isinstance(one, Limit) for one in value):
            return value
    raise _invalid(name, "a list of Limit(...)", value)


def _checked_by_limit(value: object, name: str) -> object:
    return value


def _attempts(value: object, name: str) -> int:
    try:
        return MAX_COUNT if value == UNLIMITED else check_count(value, name)
    except ConfigError:
        raise _invalid(name, f'a whole number from 1 to {MAX_COUNT}, or "{UNLIMITED}"', value) from None


def _result(value: object, name: str) -> Keep:
    if isinstance(value, bool):
        return "setting" if value else 0
    return check_duration(value, f"{name} (True, False, or how long to keep it)")


def _when_full(value: object, name: str) -> str | int:
    if value in ("raise", "spool"):
        return str(value)
    return check_duration(value, f"{name} (raise, spool, or how long to wait)")


def _linger(value: object, name: str) -> int:
    is_zero = value in (0, timedelta()) or (isinstance(value, str) and not milliseconds(value, name))
    if (linger_ms := 0 if is_zero else check_duration(value, name)) > MAX_LINGER_MS:
        raise _invalid(name, f"at most {MAX_LINGER_MS // 1000} s", value)
    return linger_ms


def _exceptions(value: Any, name: str) -> tuple[type[BaseException], ...]:
    classes = tuple(value) if isinstance(value, list | tuple) else (value,)
    if all(isinstance(one, type) and issubclass(one, BaseException) for one in classes):
        return classes
    raise _invalid(name, "an exception class or a tuple of them", value)


def _unique(value: object, name: str) -> object:
    value = name_part(key_text(value), name)
    if isinstance(value, bool) or (isinstance(value, str) and value):
        return value
    if callable(value):
        check_sync(value, name)
        return value
    raise _invalid(name, _UNIQUE_VALUES, value)


def _label(value: object, name: str) -> object:
    if value is False:
        return ""
    if callable(value):
        check_sync(value, name)
        return value
    try:
        return check_label(value, name)
    except (TypeError, ValueError) as error:
        raise ConfigError(str(error)) from None


def _debounce(value: object, name: str) -> int:
    return 0 if value is False else check_duration(value, name)


def _expires(value: object, name: str) -> tuple[int, int | None]:
    """Return the time to live and the absolute deadline."""
    if not isinstance(value, datetime):
        return 0 if value is False else check_duration(value, name), None
    return 0, max(0, min(round(_aware(value, name).timestamp() * 1000), MAX_FIRE_MS))


def _aware(at: datetime, name: str) -> datetime:
    if at.utcoffset() is None:
        raise ConfigError(f"{name}: {at.isoformat()} has no time zone. Use datetime.now(UTC) or pass tzinfo.")
    return at


def fire_ms_of(at: object, name: str = "at") -> int:
    """Convert an aware datetime to a due time, rounded up to a millisecond."""
    if not isinstance(at, datetime):
        raise ConfigError(
            f"{name}: expected an aware datetime, found {type(at).__name__}. For a delay, use enqueue_in."
        )
    return check_fire(-((_EPOCH - _aware(at, name)) // _MS), name)


def check_fire(fire_ms: int, name: str) -> int:
    """Return the due time, unless it is too late to be stored."""
    if fire_ms > MAX_FIRE_MS:
        raise ConfigError(f"{name}: cannot schedule a job after 7 September 2039. Choose an earlier time.")
    return fire_ms


# -- the table --------------------------------------------------------------------------------------------------------


class Key(NamedTuple):
    """The valid values of an envelope key."""

    expected: str
    accepts: Callable[[Any], object]
    #: Returns the option's internal value. Without it, the value goes through the option's check.
    convert: Callable[[Any], Any] | None = None


def integer(least: int, most: int, convert: Callable[[int], Any] = int) -> Key:
    expected = f"a whole number from {least} to {most}"
    return Key(expected, lambda value: type(value) is int and least <= value <= most, convert)


def _parse_time(at: int | str) -> int:
    try:
        return at if isinstance(at, int) else fire_ms_of(datetime.fromisoformat(at))
    except ValueError:
        raise ValueError(f"at: expected an ISO 8601 time with a time zone, found {at!r:.60}") from None


STRING = Key("a string", lambda value: type(value) is str)
_SECONDS = Key("seconds", lambda value: type(value) in (int, float))
_TIME = integer(0, MAX_FIRE_MS)
_AT = Key(f"{_TIME.expected} or an ISO 8601 time", lambda at: type(at) is str or _TIME.accepts(at), _parse_time)
_DELAY = Key(
    "a non-negative number of seconds",
    lambda value: type(value) in (int, float) and 0 <= value <= MAX_FIRE_MS // 1000,
    lambda value: math.ceil(value * 1000),
)
# Inbox files accept a wider range.
_MAX = integer(1, MAX_COUNT, lambda value: min(value, MAX_COUNT))
_ATTEMPTS = Key(f'{_MAX.expected} or "{UNLIMITED}"', lambda value: value == UNLIMITED or _MAX.accepts(value))
_UNIQUE = Key("a string, true or false", lambda value: type(value) in (str, bool))
_LABEL = Key("a string, an integer or false", lambda value: type(value) in (str, int) or value is False)
BOOLEAN = Key("true or false", lambda value: type(value) is bool)
_DEADLINE = integer(0, MAX_FIRE_MS, lambda deadline_ms: (0, deadline_ms))


class Option(NamedTuple):
    check: Callable[[Any, str], Any]
    #: Its field in `HandlerSpec` or `JobOptions`. None if it is part of their `policy` or `limits`.
    field: str | None
    #: The envelope keys that set it.
    keys: Mapping[str, Key] = {}
    refused_in: tuple[Use, ...] = ()


OPTIONS: dict[str, Option] = {
    # For handlers and calls.
    "queue": Option(lambda value, _: check_queue(value), "queue", {"queue": STRING}),
    "max_attempts": Option(_attempts, "max_attempts", {"max": _MAX, "max_attempts": _ATTEMPTS}),
    "timeout": Option(check_duration, "timeout_ms", {"timeout": integer(1, _TEN_YEARS_MS)}),
    "result": Option(_result, "keep_ms", {"keep": integer(0, _TEN_YEARS_MS)}),
    "unique": Option(_unique, None, {"unique": _UNIQUE}),
    "unique_until": Option(
        _expect('"end" or "start"', lambda value: value in ("end", "start")), None, {"unique_until": STRING}
    ),
    "debounce": Option(_debounce, None, {"debounce": _SECONDS}),
    "max_wait": Option(check_duration, None, {"max_wait": _SECONDS}),
    "expires": Option(_expires, None, {"expires": _SECONDS, "deadline_ms": _DEADLINE}),
    "group": Option(_label, None, {"group": _LABEL}),
    "weight": Option(
        lambda value, name: check_count(value, name, MAX_WEIGHT), None, {"weight": integer(1, MAX_WEIGHT)}
    ),
    "sequence": Option(_label, None, {"sequence": _LABEL}),
    "halt_on_dead": Option(_flag, None, {"halt_on_dead": BOOLEAN}),
    "priority": Option(
        lambda value, _: check_priority(value), "priority", {"priority": integer(-100, 100)}, ("callback",)
    ),
    # For calls only.
    "job_id": Option(
        lambda value, _: check_id(value), "job_id", {"id": STRING}, ("step", "schedule", "callback", "map")
    ),
    "delay": Option(milliseconds, "delay_ms", {"delay": _DELAY, "delay_ms": _TIME}, ("schedule", "callback")),
    "at": Option(fire_ms_of, "fire_ms", {"at": _AT, "fire_ms": _TIME}, ("schedule", "callback")),
    "when_full": Option(_when_full, "when_full", refused_in=("schedule", "map")),
    # For handlers only.
    "backoff": Option(lambda value, _: as_backoff(value), "backoff"),
    "retry_on": Option(_exceptions, "retry_on"),
    "dead_on": Option(_exceptions, "dead_on"),
    "catches_timeout": Option(_flag, "catches_timeout"),
    "durable": Option(_flag, "durable"),
    "history": Option(_expect('"full", "minimal" or "off"', ("full", "minimal", "off").__contains__), "history"),
    "batch_claim": Option(_flag, "batch_claim"),
    "threads": Option(_flag, "threads"),
    "offline": Option(_flag, "offline"),
    "validate": Option(_flag, "validate"),
    "signature": Option(_expect("a function", inspect.isfunction), "signature"),
    "batch": Option(lambda value, name: check_count(value, name, MAX_BATCH), "batch"),
    "linger": Option(_linger, "linger_ms"),
    "bisect": Option(_flag, "bisect"),
    "rate": Option(_checked_by_limit, None),
    "limit": Option(_checked_by_limit, None),
    "key": Option(_checked_by_limit, None),
    "breaker": Option(_checked_by_limit, None),
    "concurrency": Option(check_count, "concurrency"),
    "limits": Option(_limits, None),
}


def options_in(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Select the options that were given from a function's `locals()`."""
    return {name: value for name, value in arguments.items() if value is not None and name in OPTIONS}


def plain_option(value: object, name: str) -> Any:
    """Apply `plain_value`, except to the parts of stored names, which their checks convert."""
    return value if name in ("queue", "unique", "group", "sequence") else plain_value(value)


def check_options(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the internal value of each option. Raises ConfigError."""
    return {name: OPTIONS[name].check(plain_option(value, name), name) for name, value in given.items()}


# -- applying options -------------------------------------------------------------------------------------------------


def default_options(spec: HandlerSpec) -> JobOptions:
    """Return the handler's options that are stored with each job. The worker applies the others."""
    return JobOptions(priority=spec.priority, policy=spec.policy)


def call_options(base: JobOptions, checked: Mapping[str, Any]) -> JobOptions:
    """Return `base` with these options applied. Raises ConfigError for a conflict."""
    if "delay" in checked:
        base = base._replace(fire_ms=None)
    if checked and base.by_name is not None:
        base = base._replace(by_name=base.by_name | _PRODUCER_OPTIONS.intersection(checked))
    policy = _policy(base.policy, checked)
    _refuse(_conflicts(checked, policy))
    return base._replace(**_fields(checked), policy=policy)


def handler_spec(
    function: Callable[..., Any], name: str | None, given: Mapping[str, Any], blobs: Blobs = NO_BLOBS
) -> HandlerSpec:
    """Check the arguments of `@app.job`. Raises a ConfigError that names the handler and the option."""
    if not callable(function):
        raise ConfigError(
            f"@app.job: expected a function, found {function!r:.100}; pass options by keyword, as in "
            "@app.job(queue=...)"
        )
    name = getattr(function, "__name__", None) if name is None else name
    if name is None or name == "<lambda>":
        raise ConfigError(f"@app.job: {function!r:.100} has no name of its own; give one: @app.job(name=...)")
    try:
        check_name(name)
        if type(plain_value(given.get("unique"))) is int:
            # It is probably meant as True or as seconds, but all jobs would share the key.
            raise _invalid("unique", _UNIQUE_VALUES, given["unique"])
        checked = check_options(given)
        policy = _policy(None, checked)
        _refuse(_function_conflicts(function, checked))
        _refuse(_conflicts(checked, policy))
        types = ArgumentTypes(
            checked.get("signature") or (None if "batch" in checked else function),
            blobs,
            partial(warn_of_changed_value, handler=name),
            validates=bool(checked.get("validate")),
        )
        if checked.get("validate"):
            _check_validation(types)
        return HandlerSpec(
            name_part(name, "name"),
            function,
            is_async=is_async(function),
            limits=_handler_limits(checked),
            policy=policy,
            has_queue="queue" in checked,
            has_validate="validate" in checked,
            types=types,
            **_fields(checked),
        )
    except ConfigError as error:
        raise ConfigError(f"handler {name!r:.100} ({place(function)}): {error}") from None


def _check_validation(types: ArgumentTypes) -> None:
    """Refuse a handler whose constraints nothing could apply."""
    if find_spec("pydantic") is not None:
        return
    if names := sorted(types.names_mentioning(needs_pydantic) - {"return"}):
        raise ConfigError(
            f"validate: the annotation of {', '.join(names)} needs pydantic. Install it, or use msgspec.Meta."
        )


def _fields(checked: Mapping[str, Any]) -> dict[str, Any]:
    return {field: value for name, value in checked.items() if (field := OPTIONS[name].field)}


#: The options of groups and sequences, and their fields in `Policy`.
ORDER_FIELDS = {"group": "group", "weight": "weight", "sequence": "sequence", "halt_on_dead": "halt"}


def _policy(base: Policy | None, checked: Mapping[str, Any]) -> Policy | None:
    if checked.keys().isdisjoint(("unique", "unique_until", "debounce", "max_wait", "expires", *ORDER_FIELDS)):
        return base
    base = base or Policy()
    changes = {field: checked[name] for name, field in ORDER_FIELDS.items() if name in checked}
    if "unique" in checked:
        changes["unique"] = checked["unique"]
        if not checked["unique"]:
            changes |= {"until_start": False, "debounce_ms": 0, "max_wait_ms": 0, "immediate": False}
    if checked.get("debounce"):
        changes |= {"debounce_ms": checked["debounce"], "immediate": False}
        changes.setdefault("unique", base.unique or True)
    elif "debounce" in checked:
        changes |= {"debounce_ms": 0, "max_wait_ms": 0}
        changes.setdefault("immediate", base.immediate or base.debounce_ms > 0)
    if "max_wait" in checked:
        changes["max_wait_ms"] = checked["max_wait"]
    if "unique_until" in checked:
        changes["until_start"] = checked["unique_until"] == "start"
    if "expires" in checked:
        changes["ttl_ms"], changes["deadline_ms"] = checked["expires"]
    policy = replace(base, **changes)
    return None if policy == Policy() else policy


def _handler_limits(checked: Mapping[str, Any]) -> tuple[Limit, ...]:
    limits = list(checked.get("limits", ()))
    if shared := {name: checked[name] for name in ("rate", "limit", "key", "breaker") if name in checked}:
        limits.append(Limit(**shared))
    unnamed = [one for one in limits if not one.name]
    if any(one.limit and not one.per_worker for one in unnamed[1:]):
        # Unnamed limits are numbered, so adding or removing one would lift the others during the deployment.
        raise ConfigError(
            "limits: an unnamed Limit comes before a concurrency limit, whose stored name would depend on it. "
            'Give each Limit in limits=[...] a name, such as name="api". That renames the limits, so stop any '
            "pools with the earlier code first."
        )
    if "concurrency" in checked:
        limits.append(Limit(limit=checked["concurrency"], per_worker=True))
    return tuple(limits)


# -- combinations that cannot work ------------------------------------------------------------------------------------


def _refuse(conflicts: Iterator[str]) -> None:
    if (conflict := next(conflicts, None)) is not None:
        raise ConfigError(conflict)


def _conflicts(checked: Mapping[str, Any], policy: Policy | None) -> Iterator[str]:
    """Describe the conflicts among these options. `policy` already includes them."""
    if "delay" in checked and "at" in checked:
        yield "options: delay and at cannot be used together"
    if "key" in checked and checked.keys().isdisjoint(("rate", "limit", "breaker")):
        yield "key: requires a rate, a limit or a breaker; set one of them"
    yield from _batch_conflicts(checked)
    if checked.get("offline"):
        yield from _offline_conflicts(checked, policy)
    for name in ("unique_until", "debounce"):
        if checked.get(name) and not (policy and policy.unique):
            yield f'{name}: the job has no unique key. Use unique=True or unique="key".'
    if policy is None:
        return
    yield from _debounce_conflicts(checked, policy)
    initial_delay_ms(policy, 0, None)


def _batch_conflicts(checked: Mapping[str, Any]) -> Iterator[str]:
    if "batch" not in checked and ("linger" in checked or checked.get("bisect")):
        yield "linger, bisect: these apply only to batch handlers; set a batch size, such as batch=500"
    if "batch" in checked and checked.get("validate") and "signature" not in checked:
        yield "validate: a batch handler needs signature= to describe the arguments of one job"


def _offline_conflicts(checked: Mapping[str, Any], policy: Policy | None) -> Iterator[str]:
    if checked.get("result"):
        yield "offline: results can only be stored on the server; remove offline=True or result"
    if policy and (policy.unique or policy.expires or policy.sequence):
        yield "offline: unique, debounce, expires and sequence need the server. Remove them or offline=True."


def _debounce_conflicts(checked: Mapping[str, Any], policy: Policy) -> Iterator[str]:
    if policy.debounce_ms and checked.get("unique_until") == "end":
        yield "unique_until: a debounced job holds its key only until it starts. Remove unique_until."
    if policy.max_wait_ms and not 0 < policy.debounce_ms <= policy.max_wait_ms:
        yield "max_wait: this limits a debounce. Set debounce to a duration of at most max_wait."
    if policy.sequence and policy.is_debounced:
        yield (
            "sequence: a debounced call replaces an earlier one, so it has no place of its own in a sequence. Remove "
            "one of the two options, or pass unique=False or sequence=False for this call."
        )


def initial_delay_ms(policy: Policy, delay_ms: int, fire_ms: int | None) -> int:
    """Return a job's delay. Raises ConfigError if the requested time conflicts with the policy."""
    if policy.debounce_ms and (delay_ms or fire_ms is not None):
        raise ConfigError("debounce: a debounced job cannot also have a delay or a due time. Remove one of them.")
    delay_ms = policy.debounce_ms or delay_ms
    too_late = fire_ms is not None and policy.deadline_ms is not None and policy.deadline_ms <= fire_ms
    if too_late or 0 < policy.ttl_ms <= delay_ms:
        raise ConfigError("expires: the job would expire before it is due. Use a later deadline.")
    return delay_ms


def _function_conflicts(function: Callable[..., Any], checked: Mapping[str, Any]) -> Iterator[str]:
    if is_generator(function):
        yield "a generator's body would never run; write a function that loops, and return its result"
    if inspect.isclass(function):
        yield "a class cannot be a handler; register a function"
    if checked.get("threads") and is_async(function):
        yield "threads: an async handler runs in the event loop; remove this option"
    if "batch" in checked:
        try:
            Arity(function, "it").check(([],), {})
        except TypeError as error:
            yield f"batch: the handler must accept one argument, the list of jobs: {error}"


def check_use(options: JobOptions, use: Use, handler: str) -> None:
    """Raise ConfigError if a workflow step, a scheduled run, a callback or a map's job cannot have these options."""
    what = {"schedule": "scheduled run", "map": "job of a map"}.get(use, use)
    refused = []
    for name, option in OPTIONS.items():
        if use in option.refused_in and option.field and getattr(options, option.field):
            refused.append(name)
    if refused == ["priority"]:
        raise ConfigError(f"a {what} cannot have a priority. Pass {handler}.options(priority=0).")
    if refused:
        raise ConfigError(f"{handler} has options for {', '.join(refused)}, which a {what} cannot have. Remove them.")
    if options.policy is not None:
        _check_policy_use(options.policy, use, what, handler)


def _check_policy_use(policy: Policy, use: Use, what: str, handler: str) -> None:
    """Raise ConfigError if a job for this use cannot have the policy. `what` is the job's name in the message."""
    if policy.unique:
        also = " and overlap=False" if use == "schedule" else ""
        raise ConfigError(f"a {what} cannot be unique or debounced. Pass {handler}.options(unique=False){also}.")
    given = {"expires": policy.expires, "group": policy.group, "sequence": policy.sequence}
    off = ", ".join(f"{name}=False" for name in given if given[name])
    if use == "callback" and off:
        raise ConfigError(f"a callback cannot expire, or have a group or a sequence. Pass {handler}.options({off}).")
    if use == "map" and policy.sequence and policy.halt:
        raise ConfigError(f"a map deletes its dead jobs. Pass {handler}.options(halt_on_dead=False).")
    if use == "schedule" and policy.deadline_ms is not None:
        raise ConfigError("every run would have the same deadline. Give expires in seconds.")
