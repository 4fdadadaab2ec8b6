"""Builds a job from a row: either from arguments for one handler, or from an envelope that describes a whole job."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from typing import Any

from batchq.core.formats.payload import pack_parsed_arguments
from batchq.core.handlers.options import JobOptions, call_options
from batchq.core.handlers.policy import Ambient, Policy
from batchq.core.handlers.registry import Registry
from batchq.core.jobs.envelope import JobBuilder, parse_envelope
from batchq.core.values.arity import Arity
from batchq.errors import UnknownHandler
from batchq.features.imports.convert.conversion import RowConverter
from batchq.features.imports.readers.rows import shorten
from batchq.job import NewJob, check_id, id_generator, key_text

Placed = tuple[str, NewJob]
#: Builds a job from a row's value. Raises ValueError, TypeError or ConfigError with the reason to reject the row.
Build = Callable[[Any], Placed]


@dataclass(frozen=True, slots=True)
class JobTerms:
    """The options that apply to the jobs of an import."""

    #: The handler's name. For envelopes, the default for those that name none.
    job: str | None
    queue: str
    #: The column whose cells are the jobs' ids.
    id_column: str | None = None
    id_prefix: str = ""
    priority: int = 0
    delay_ms: int = 0
    max_attempts: int | None = None
    max_payload: int = 1 << 20
    #: For envelopes: whether every job gets a newly generated id.
    new_ids: bool = False
    #: When the import began. The check that a delay is not too long counts from this time.
    began_ms: int = 0
    #: The arguments that the handler accepts, if its code is known.
    arity: Arity | None = None
    #: The handler's policy, if its code is known.
    policy: Policy | None = None
    #: The checked options for groups and sequences. They override the handler's.
    order: Mapping[str, object] = field(default_factory=dict)
    #: For envelopes: the app's handlers, which check each line and supply its defaults.
    handlers: Registry | None = None
    #: Whether `queue` and `priority` override those of a handler.
    is_queue_given: bool = False
    is_priority_given: bool = False
    #: The values of the owner's metadata, which keep its unique keys apart from those of other owners.
    scopes: Sequence[str] = ()
    #: Set if the cells are converted to the handler's annotated types.
    converter: RowConverter | None = None

    @property
    def options(self) -> JobOptions:
        """Raises ConfigError if `order` conflicts with the policy."""
        policy = self.policy
        if policy is not None and callable(policy.unique):
            policy = replace(policy, unique=partial(_unique_key, policy.unique))
        options = JobOptions(
            self.queue, self.priority, max_attempts=self.max_attempts, delay_ms=self.delay_ms, policy=policy
        )
        return call_options(options, self.order) if self.order else options


def _unique_key(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a handler's `unique` function. If it fails on a row, that row is rejected, as for `group` and `sequence`."""
    try:
        return function(*args, **kwargs)
    except (LookupError, AttributeError) as error:
        raise ValueError(f"unique: the function failed on these arguments with {error!r:.100}") from error


def arguments_builder(terms: JobTerms) -> Build:
    """Return a builder for rows that hold only arguments."""
    pack = pack_parsed_arguments if terms.converter is None else terms.converter.pack
    new_job = JobBuilder(terms.job or "", terms.options, terms.arity, pack, id_generator()).build
    queue, id_column, max_payload = terms.queue, terms.id_column, terms.max_payload
    ambient = Ambient(terms.scopes)

    def build(value: Any) -> Placed:
        job_id = None if id_column is None else _id_of(value, id_column, terms.id_prefix)
        if type(value) is dict:
            return queue, new_job((), value, job_id, max_payload, b"", None, ambient)
        return queue, new_job(value, {}, job_id, max_payload, b"", None, ambient)

    return build


def _cell(row: Any, column: str, purpose: str) -> Any:
    """Positional rows count their columns from 1."""
    try:
        return row[column] if type(row) is dict else row[int(column) - 1]
    except KeyError, IndexError:
        raise ValueError(f"the {purpose} field {shorten(column)!r} is missing") from None


def column_reader(column: str, option: str) -> Callable[..., object]:
    """Return a `group` or `sequence` function that reads a column. An empty cell means none."""

    def read(*args: Any, **kwargs: Any) -> object:
        return None if (found := _cell(args or kwargs, column, option)) == "" else found

    return read


def _id_of(value: Any, column: str, prefix: str) -> str:
    found = key_text(_cell(value, column, "id"))
    return check_id(prefix + found if found and type(found) is str else found)


def envelope_builder(terms: JobTerms) -> Build:
    """Return a builder for rows that are envelopes."""
    handlers, plain_defaults = terms.handlers, terms.options

    @lru_cache(maxsize=256)
    def terms_of(name: str) -> tuple[JobOptions, Arity | None]:
        if handlers is None or name not in handlers:
            return plain_defaults, None
        spec = handlers.get(name)
        queue = terms.queue if terms.is_queue_given else spec.queue
        priority = terms.priority if terms.is_priority_given else spec.priority
        return replace(terms, queue=queue, priority=priority, policy=spec.policy).options, spec.arity()

    def parse(value: Any, defaults: JobOptions) -> Placed:
        return parse_envelope(value, defaults, now_ms=terms.began_ms, max_payload=terms.max_payload, handler=terms.job)

    def build(value: Any) -> Placed:
        if terms.new_ids and type(value) is dict and type(value.get("id")) is str:
            value = value | {"id": None}
        # A line with a state comes from an export, and is restored as it was.
        if handlers is None or type(value) is not dict or "state" in value:
            return parse(value, plain_defaults)
        name = value.get("job") or terms.job
        if type(name) is not str:
            return parse(value, plain_defaults)
        defaults, arity = terms_of(name)
        queue, job = parse(value, defaults)
        _check_envelope(value, name, queue, handlers, arity)
        return queue, job

    return build


def _check_envelope(envelope: dict[str, Any], name: str, queue: str, handlers: Registry, arity: Arity | None) -> None:
    """Raise ValueError if the app lacks the envelope's handler, or if that does not take its arguments."""
    try:
        handlers.check_handled(name, queue)
        if arity is not None:
            arity.check(envelope.get("args") or (), envelope.get("kwargs") or {})
    except (TypeError, UnknownHandler) as error:
        raise ValueError(str(error)) from None
