"""Builds new jobs, from a call or from an envelope: the JSON object that describes a job in an import or inbox file."""

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any

from batchq.core.formats.blobs import Blobs
from batchq.core.formats.payload import pack_arguments, pack_fields, pack_parsed_arguments
from batchq.core.formats.record import BY_NAME_FIELD, NAMES_FIELD, as_tagged, has_policy, has_tags, with_policy
from batchq.core.handlers.options import (
    BOOLEAN,
    OPTIONS,
    STRING,
    JobOptions,
    Key,
    call_options,
    check_fire,
    initial_delay_ms,
)
from batchq.core.handlers.policy import Ambient, Policy
from batchq.core.handlers.registry import DEFAULT_QUEUE, NAME
from batchq.core.values.arguments import TAGGED_START
from batchq.core.values.arity import Arity
from batchq.errors import JobTooLarge
from batchq.job import NewJob, is_from_new_id, new_id, new_job, pack_row, random_name

#: A (delay_ms, fire_ms) pair that overrides the options for one job.
When = tuple[int, int | None] | None

NO_AMBIENT = Ambient()
_NO_POLICY = Policy()
_TEXTS = frozenset((str, bytes, bytearray))
#: An argument that is this many times as long as `max_payload` is refused before it is encoded.
_FAR_BEYOND = 4


class JobBuilder:
    """Builds the jobs of one handler with one set of options.

    `pack` serializes the arguments as row fields, and `shrink` makes those shorter if a job is too large. `blobs` is
    given for the calls of an application, whose arguments can have any size.
    """

    def __init__(
        self,
        name: str,
        options: JobOptions,
        arity: Arity | None = None,
        pack: Callable[[Sequence[Any], Mapping[str, Any]], bytes] = pack_arguments,
        ids: Callable[[], str] = new_id,
        shrink: Callable[[bytes, int], bytes] = lambda packed, excess_bytes: packed,
        names: str = "",
        blobs: Blobs | None = None,
    ) -> None:
        self._new_id, self._shrink, self._blobs = ids, shrink, blobs
        self._name, self._options, self._arity, self._pack = name, options, arity, pack
        assert options.keep_ms != "setting"
        #: The start of every row, without the policy and the closing brace.
        self.head = pack_row(
            name,
            max_attempts=options.max_attempts,
            timeout_ms=options.timeout_ms,
            keep_ms=options.keep_ms,
            expires=options.policy is not None and options.policy.expires,
        )[:-1]
        self._start = self.head
        if options.by_name is not None:
            self._start += b',"by_name":"%b"' % " ".join(sorted(options.by_name)).encode()
        self._start_with_names = self._start + pack_fields({NAMES_FIELD: names} if names else {})

    def build(
        self,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        job_id: str | None,
        max_payload: int,
        fields: bytes = b"",
        when: When = None,
        ambient: Ambient = NO_AMBIENT,
    ) -> NewJob:
        """Return the job for a call with these arguments.

        `fields` are extra row fields from `pack_fields`, and `ambient` is what middleware adds to the policy. Raises
        TypeError or ValueError for invalid arguments, and ConfigError if the job is too large.
        """
        if self._arity is not None:
            self._arity.check(args, kwargs)
        if self._blobs is not None:
            for value in (*args, *kwargs.values()) if kwargs else args:
                # Encoding takes ten times the size of a text, and orjson crashes if it runs out of memory.
                if type(value) in _TEXTS and len(value) > _FAR_BEYOND * max_payload and not self._blobs.folder():
                    raise self._too_large(f"over {len(value)}", max_payload)
        options, packed = self._options, self._pack(args, kwargs)
        delay_ms, fire_ms = when or (options.delay_ms, options.fire_ms)
        start = self._start_with_names if args else self._start
        row = (as_tagged(start) if packed.startswith(TAGGED_START) else start) + fields + packed
        if options.policy is not None or ambient.group:
            policy = options.policy or _NO_POLICY
            if stored := policy.fields(self._name, args, kwargs, packed, ambient, self._arity):
                row = with_policy(row, stored)
            delay_ms = initial_delay_ms(policy, delay_ms, fire_ms)
        # `by_name` and `names` do not count, so that the same arguments fit with and without the code.
        if len(row) > max_payload and len(row) - len(start) + len(self.head) > max_payload:
            row = self._shrunk(row, packed, max_payload)
        return new_job(job_id or self._new_id(), row, options.priority, delay_ms, fire_ms, given=job_id is not None)

    def _shrunk(self, row: bytes, packed: bytes, max_payload: int) -> bytes:
        """Return the row with large arguments moved to blobs, or raise JobTooLarge.

        The policy, such as a unique key, stays that of the whole arguments.
        """
        start = as_tagged(row.removesuffix(packed))
        shrunk = start + self._shrink(packed, len(start) + len(packed) - max_payload)
        if len(shrunk) > max_payload:
            raise self._too_large(str(len(row)), max_payload)
        return shrunk

    def _too_large(self, size: str, max_payload: int) -> JobTooLarge:
        return JobTooLarge(
            f"{self._name}: this job takes {size} bytes, but max_payload is {max_payload}. "
            "Store the data elsewhere and pass a reference, or raise max_payload. For enqueue, you can set blobs."
        )


def call_id_field(call_id: str = "") -> bytes:
    """Return the row field that tells a call with an id from the caller from other calls with that id."""
    return b',"call_id":"%b"' % (call_id or random_name()).encode()


def call_identity(job_id: str, fields: Mapping[str, Any]) -> object:
    """Return what identifies a stored job's call, together with its queue and id. `fields` is its decoded row.

    That is its `call_id`, or nothing more if its id was generated. Otherwise, as for every job that 0.4.0 stored, it is
    the enqueue time, which changes if the store loses the job and gets it again.
    """
    if "call_id" not in fields and is_from_new_id(job_id):
        return ""
    return fields.get("call_id") or fields["t"]


def backdate(jobs: Sequence[NewJob], called_us: int, now_us: int) -> Sequence[NewJob]:
    """Make the delays, deadlines and debounce order of jobs that had to wait count from their call."""
    called_ms, waited_ms = called_us // 1000, (now_us - called_us) // 1000
    if waited_ms <= 0:
        return jobs
    return [
        job.backdated(called_ms, called_ms + waited_ms) if job.delay_ms or has_policy(job.row) else job for job in jobs
    ]


_LIST = Key("a list", lambda value: type(value) is list)
_OBJECT = Key("an object", lambda value: type(value) is dict)

#: Keys that are copied to the row unchanged.
_ROW_KEYS = {
    "metadata": _OBJECT,
    "details": _OBJECT,
    "typed": _LIST,
    "trace": STRING,
    "otel": _OBJECT,
    "call_id": STRING,
    BY_NAME_FIELD: STRING,
    NAMES_FIELD: STRING,
}
KEYS: dict[str, Key] = {
    "v": Key("1", lambda value: type(value) is int and value == 1),
    "job": Key("the handler's name", lambda value: type(value) is str and NAME.fullmatch(value)),
    "args": _LIST,
    "kwargs": _OBJECT,
    "given": BOOLEAN,
    **{key: rule for option in OPTIONS.values() for key, rule in option.keys.items()},
    **_ROW_KEYS,
}
_OPTION_OF = {key: name for name, option in OPTIONS.items() for key in option.keys}
#: Keys with a job's history, as `batchq export` and `batchq jobs --json` write them. They do not affect a new job.
_HISTORY = frozenset(
    (
        *("state", "attempts", "attempt", "enqueued_ms", "forgiven", "crashes", "lost", "error", "errors", "reason"),
        *("died_ms", "worker", "cancel", "result", "expires_ms", "since", "t", "batch"),
        *("cursor", "progress", "blocked", "waiting", "runs"),
    )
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
    line, checked, fields = _sort_keys(envelope, keys, on_unknown)
    if "delay" in checked and "at" in checked:
        raise _exclusive(envelope, "delay", "at")
    if (name := line.get("job", handler)) is None:
        raise ValueError("job: expected the handler's name, found none")
    job_id, fire_ms = checked.pop("job_id", None), checked.pop("at", None)
    if delay_ms := checked.pop("delay", defaults.delay_ms if fire_ms is None else 0):
        check_fire(now_ms + delay_ms, "delay")
    if job_id is not None and line.get("given") is not False and is_from_new_id(job_id):
        # The id of another job, as in an export, does not identify this call.
        fields.setdefault("call_id", "")
    queue, builder = _builder(name, defaults, *checked.items())
    args, kwargs = line.get("args", ()), line.get("kwargs", {})
    job = builder.build(args, kwargs, job_id, max_payload, pack_fields(fields), (delay_ms, fire_ms))
    is_tagged = type(typed := fields.get("typed")) is list and has_tags(typed)
    return queue, job._replace(row=as_tagged(job.row)) if is_tagged else job


def _sort_keys(
    envelope: dict[str, Any], keys: Mapping[str, Key], on_unknown: Callable[[str], object] | None
) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any]]:
    """Check each value. Return the parts of the call, the converted options, and the fields that go into the row."""
    line: dict[str, Any] = {}
    checked: dict[str, Any] = {}
    fields: dict[str, Any] = {}
    for key, value in envelope.items():
        if (rule := keys.get(key)) is None:
            if value is not None and key not in _HISTORY:
                if on_unknown is None:
                    raise ValueError(describe_unknown(key))
                on_unknown(key)
            if on_unknown is not None:
                fields[key] = value
        elif value is None:
            continue
        elif not rule.accepts(value):
            raise ValueError(f"{key}: expected {rule.expected}, found {value!r:.60}")
        elif (option := _OPTION_OF.get(key)) is not None:
            if option in checked:
                raise _exclusive(envelope, option)
            convert = KEYS[key].convert
            checked[option] = convert(value) if convert else OPTIONS[option].check(value, option)
        elif key in _ROW_KEYS:
            fields[key] = value
        else:
            line[key] = value
    return line, checked, fields


@lru_cache(maxsize=64)
def _builder(name: str, defaults: JobOptions, *checked: tuple[str, Any]) -> tuple[str, JobBuilder]:
    """Return the queue and a builder. The lines of a file mostly share their handler and options."""
    options = call_options(defaults, dict(checked))
    return options.queue or DEFAULT_QUEUE, JobBuilder(name, options, None, pack_parsed_arguments)


def _exclusive(envelope: Mapping[str, Any], *options: str) -> ValueError:
    keys = [key for option in options for key in OPTIONS[option].keys]
    found = sorted(key for key in keys if envelope.get(key) is not None)
    return ValueError(f"{', '.join(found)}: use only one of these keys")


def describe_unknown(key: str) -> str:
    from difflib import get_close_matches

    if key in ("has_steps", "waits_for"):
        return (
            "the job has durable steps, which a new job would repeat; continue it with batchq requeue, or use "
            "batchq export --discard-steps"
        )
    near = get_close_matches(key[:60], KEYS, n=1)
    return f"unknown key {key!r:.60}; " + (f"did you mean {near[0]}?" if near else "put arguments in args or kwargs")
