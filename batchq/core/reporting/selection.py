"""The job filter that commands, the dashboard and `App` share, and the summary of a job that it examines first."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

from batchq.core.formats.states import State
from batchq.core.reporting.error_groups import error_group
from batchq.core.reporting.masking import MASK
from batchq.core.reporting.status import STATUSES, Status, status_of
from batchq.core.reporting.text_search import fold_case, whole_word
from batchq.core.util.json import orjson
from batchq.core.util.scalars import text_of
from batchq.core.values.arity import positional_names
from batchq.errors import ConfigError
from batchq.job import Job, id_text, label_text

if TYPE_CHECKING:
    from batchq.core.handlers.registry import Registry

#: The name that `webhooks.register` gives its handler by default.
_DELIVERY_HANDLER = "deliver"
#: The errors that identify a delivery, whatever its handler is named.
_DELIVERY_ERRORS = ("DeliveryFailed", "SenderFailed")
#: The most characters of a host's name in a worker's id.
MAX_HOST = 40


def host_part(host: str) -> str:
    """Return a host's name as it is written in a worker's id."""
    return re.sub(r"[^A-Za-z0-9-]", "-", host)[:MAX_HOST] or "host"


def _last_event_ms(job: Outline) -> int:
    """Return when a job that is not dead last failed. For any other job, return the time of its state."""
    return job.failed_ms if job.kind and job.state is not State.DEAD else job.since_ms


def _show_instant(at_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(max(at_ms, 0) // 1000))


def _spellings_of_host(host: str) -> set[str]:
    """Return the ways in which a worker's id may name this host.

    A name is not cut before its domain, because it could then match other hosts.
    """
    if 0 < len(host.partition(".")[0]) <= MAX_HOST:
        return {host, host_part(host)}
    return {host}


def host_of(worker: str) -> str:
    """Return the host in a worker's id, which has the form host.boot.pid.random."""
    return worker.rsplit(".", 3)[0] if worker.count(".") >= 3 else worker


class Outline(NamedTuple):
    """A summary of a job: the fields that a store can read without decoding its arguments."""

    id: str
    queue: str
    state: State
    job: str
    #: The approximate size of the serialized job, in bytes.
    size: int
    enqueued_ms: int
    #: When a dead job died, or when any other job was enqueued.
    since_ms: int
    batch: str
    #: The type, message, time and worker of the last error. `kind` is empty if the job has not failed, or is suspended.
    kind: str = ""
    error: str = ""
    failed_ms: int = 0
    worker: str = ""
    #: It sleeps or waits for a signal, so it has got past its errors.
    is_suspended: bool = False

    @classmethod
    def of(cls, job: Job, size: int = 0) -> Outline:
        is_dead = job.state is State.DEAD
        since_ms = job.since_ms if is_dead else job.enqueued_ms
        known = job.id, job.queue, job.state, job.job, size, job.enqueued_ms, since_ms, job.batch
        if job.waits_for is not None:
            return cls(*known, is_suspended=True)
        if not job.errors:
            return cls(*known, (job.reason or "unknown") if is_dead else "")
        last = job.errors[0]
        at_ms = last["at_ms"] if isinstance(last.get("at_ms"), int) else 0
        return cls(*known, str(last.get("kind", "Error")), str(last.get("error", "")), at_ms, last.get("worker", ""))

    @property
    def may_have_status(self) -> bool:
        """Whether it may be sleeping, waiting or parked."""
        return self.is_suspended or (self.state is State.DELAYED and bool(self.kind))

    @property
    def failure(self) -> str:
        """The last error with its type, or "" if the job has not failed."""
        return f"{self.kind}: {self.error}" if self.error and self.error != self.kind else self.kind

    @property
    def failure_group(self) -> str:
        """An id that is equal for jobs of one queue and handler whose errors are alike."""
        return error_group(self.queue, self.job, self.kind, self.error)


#: Builds an outline from a tuple of all its fields, in half the time of the constructor. Scans build very many.
new_outline: Callable[[tuple[object, ...]], Outline] = partial(tuple.__new__, Outline)


def with_suspensions(outlines: list[Outline], durable: Iterable[Job]) -> list[Outline]:
    """Correct the outlines of suspended jobs, which a store can recognize only by reading them in full."""
    jobs = {job.id: job for job in durable if job.waits_for is not None}
    if not jobs:
        return outlines
    return [Outline.of(jobs[one.id], one.size) if one.id in jobs else one for one in outlines]


def _as_text(value: object) -> str:
    return value if isinstance(value, str) else orjson.dumps(value, default=str).decode()


class CallArguments(NamedTuple):
    """The fields of a `Job` that are needed to find an argument. A run has them too."""

    job: str
    args: Sequence[Any]
    kwargs: dict[str, Any]


def argument_filters(argument: str | tuple[str, ...] | None) -> tuple[str, ...]:
    """Return each condition of an `argument` filter. Raises ConfigError."""
    if argument is None:
        return ()
    if argument == ():
        raise ConfigError("argument: an empty tuple would select everything. Pass None for that.")
    return argument if isinstance(argument, tuple) else (argument,)


def all_match(results: Sequence[bool | None]) -> bool | None:
    """Combine the results of several conditions, where None means unknown."""
    if False in results:
        return False
    return None if None in results else True


def check_argument_filters(argument: str | tuple[str, ...] | None) -> None:
    for condition in argument_filters(argument):
        if not isinstance(condition, str) or condition.find("=") < 1:
            raise ConfigError(f"Invalid argument filter {condition!r:.60}. Use a form such as tenant=acme or 0=42.")


def has_argument(job: Job | CallArguments, argument: str, registry: Registry | None) -> bool | None:
    """Apply a filter such as "tenant=acme". Return None if only the handler's unknown parameters could tell."""
    path, _, value = argument.partition("=")
    if (found := argument_of(job, path, registry)) is not None:
        return found == value
    return None if value in possible_arguments(job, path, registry) else False


def argument_names(job: Job | CallArguments, registry: Registry | None) -> list[str]:
    """Return a path for each argument: its name, or its position if the name is unknown."""
    names = (_parameter_names(job, registry) or [])[: len(job.args)]
    return [*names, *map(str, range(len(names), len(job.args))), *job.kwargs]


def argument_of(job: Job | CallArguments, path: str, registry: Registry | None = None) -> str | None:
    """Return the argument at a path such as "tenant", "0" or "0.tenant", as JSON unless it is a string.

    If `registry` has the handler, a parameter's name and its position both find it, however it was passed.
    """
    arguments = _as_passed(job)
    if path.partition(".")[0] not in arguments:
        for position, name in enumerate(_parameter_names(job, registry) or ()):
            if position < len(job.args):
                arguments[name] = job.args[position]
            elif name in job.kwargs:
                arguments[str(position)] = job.kwargs[name]
    return _value_at(arguments, path.split("."))


def possible_arguments(job: Job | CallArguments, path: str, registry: Registry | None = None) -> list[str]:
    """Return the values that may be at a path, if only the handler's unknown parameters could tell."""
    first, *rest = path.split(".")
    if first in _as_passed(job) or _parameter_names(job, registry) is not None:
        return []
    values = (_value_at(one, rest) for one in (job.kwargs.values() if first.isdecimal() else job.args))
    return [value for value in values if value is not None]


def _as_passed(job: Job | CallArguments) -> dict[str, Any]:
    return {str(position): one for position, one in enumerate(job.args)} | job.kwargs


def _value_at(value: Any, keys: list[str]) -> str | None:
    for key in keys:
        if isinstance(value, list):
            value = {str(position): one for position, one in enumerate(value)}
        if not isinstance(value, dict) or key not in value:
            return None
        value = value[key]
    return _as_text(value)


def _parameter_names(job: Job | CallArguments, registry: Registry | None) -> list[str] | None:
    """Return the names of the handler's positional parameters, or None if they are not known for this job."""
    if registry is None or job.job not in registry:
        return None
    spec = registry.get(job.job)
    if spec.batch and not spec.signature:
        return []
    return positional_names(spec.signature or spec.function, job.args, job.kwargs)


def _searched_names(job: Job) -> tuple[str, ...]:
    return job.id, job.job, job.batch, job.group, job.sequence, job.unique, Outline.of(job).failure


def is_exact_match(job: Job, text: str) -> bool:
    """Return whether a search finds its text in the job as a whole word."""
    searched = orjson.dumps((_searched_names(job), job.args, job.kwargs), default=str)
    return bool(whole_word(text).search(fold_case(searched)))


def _contains(job: Job, text: str) -> bool:
    arguments = "\n".join(_as_text(one) for one in (job.args, job.kwargs) if one)
    return _finder(text)(_searched_names(job), arguments)


def may_contain(job: Outline, row: bytes, text: str) -> bool:
    """Return False if a search cannot find its text in the job with this row. Decoding the job takes much longer."""
    if "\n" in text:
        # It can span two fields.
        return True
    try:
        # A row can spell the same JSON differently, as it does with the braces in a group's name.
        fields = orjson.dumps(orjson.loads(row)).decode()
    except TypeError, ValueError:
        return True
    return _finder(text)((job.id, job.job, job.batch, job.failure), fields)


@lru_cache(maxsize=32)
def _finder(text: str) -> Callable[[Iterable[str], str], bool]:
    """Return a function that looks for the text in some names and in JSON, ignoring case."""
    text = text.casefold()
    # Quotes, backslashes and line breaks are escaped in JSON.
    escaped = _as_text([text])[2:-2]

    def finds(names: Iterable[str], json: str) -> bool:
        json = json.casefold()
        return text in "\n".join(names).casefold() or text in json or escaped in json

    return finds


@dataclass(frozen=True, slots=True)
class Selection:
    """A job filter. A job matches if it passes every field that is not None.

    An empty `batch`, `job_group` or `sequence` selects the jobs that have none. `App.purge` refuses any empty text.
    """

    job: str | None = None
    """The handler's name."""
    error: str | None = None
    """Text in the last error or its type, ignoring case."""
    host: str | None = None
    """The host on which the job runs or last failed."""
    group: str | None = None
    """The id of an error group, from `batchq dead`."""
    since_ms: int | None = None
    """The job died, failed or (if neither) was enqueued at most this long ago."""
    older_than_ms: int | None = None
    """The job died or (if it is not dead) was enqueued at least this long ago."""
    due_ms: int | None = None
    """The job is delayed, and due within this time."""
    batch: str | None = None
    job_group: str | None = None
    """The job's own `group` option."""
    sequence: str | None = None
    search: str | None = None
    """Text in the id, handler, batch or workflow id, group, sequence, unique key, arguments or last error, in any
    case.
    """
    argument: str | tuple[str, ...] | None = None
    """An argument's keyword or position and its value, such as "tenant=acme", "0=42" or "0.tenant=acme".
    With a tuple of these, all must match.
    """
    endpoint: str | None = None
    """The URL of a webhook delivery, or the "CUSTOMER:ID" of a published one."""
    short_names: bool = False
    """Whether `job` may omit the module, so that "send" also matches shop.tasks.send."""
    suspended: bool | None = None
    """Whether the job sleeps or waits for a signal."""
    status: Status | None = None
    """The job is "sleeping", "waiting" for a signal, or "parked" until a deployment brings code that can run it."""
    waits_for: str | None = None
    """The name of a signal that the job waits for."""
    since_at_ms: int | None = None
    """Like `since_ms`, but an instant, in milliseconds since the Unix epoch."""

    def __post_init__(self) -> None:
        for name in ("job", "error", "host", "group", "batch", "search"):
            object.__setattr__(self, name, id_text(getattr(self, name), name))
        for name in ("job_group", "sequence"):
            object.__setattr__(self, name, label_text(getattr(self, name), name))
        if self.endpoint is not None:
            object.__setattr__(self, "endpoint", text_of(self.endpoint))
        if self.status not in (None, *STATUSES):
            raise ConfigError(f"Invalid status {self.status!r:.60}. Use one of {', '.join(STATUSES)}.")
        if not isinstance(self.waits_for, str | None):
            raise ConfigError(f"waits_for: expected the name of a signal, found {self.waits_for!r:.60}")
        check_argument_filters(self.argument)
        if self.endpoint is not None and MASK in self.endpoint:
            raise ConfigError("The endpoint's URL is masked. Use the real one, which `batchq show ID --json` prints.")

    def __bool__(self) -> bool:
        return self != Selection(short_names=self.short_names)

    @property
    def needs_clock(self) -> bool:
        return (self.since_ms, self.older_than_ms, self.due_ms) != (None, None, None)

    @property
    def needs_job(self) -> bool:
        """Whether a job whose outline passes can still fail to match."""
        fields = self.host, self.due_ms, self.job_group, self.sequence, self.search, self.argument, self.endpoint
        return any(value is not None for value in (*fields, self.status, self.waits_for))

    @property
    def needs_handlers(self) -> bool:
        """Whether it may take the app's handlers to tell if a job matches."""
        return self.argument is not None or self.endpoint is not None

    @property
    def allows_suspended(self) -> bool:
        """Whether a suspended job can match. Its earlier errors do not count."""
        selects_failures = self.error is not None or self.group is not None
        return self.suspended is not False and self.status != "parked" and not selects_failures

    def wants_outline(self, job: Outline, now_ms: int) -> bool:
        """Apply the fields that need only an outline."""
        if self.job not in (None, job.job):
            has_short_name = self.short_names and job.job.endswith(f".{self.job}")
            if not has_short_name:
                return False
        if self.older_than_ms is not None and job.since_ms > now_ms - self.older_than_ms:
            return False
        if self.since_ms is not None and _last_event_ms(job) < now_ms - self.since_ms:
            return False
        if self.since_at_ms is not None and _last_event_ms(job) < self.since_at_ms:
            return False
        if (self.error is not None or self.group is not None) and not self._wants_failure(job):
            return False
        if (self.status or self.waits_for) and not job.may_have_status:
            return False
        if self.batch not in (None, job.batch):
            return False
        return self.suspended in (None, job.is_suspended)

    def _wants_failure(self, job: Outline) -> bool:
        if not job.kind:
            return False
        if self.error is not None and self.error.lower() not in job.failure.lower():
            return False
        return self.group is None or self.group == job.failure_group

    def wants(self, job: Job, now_ms: int) -> bool:
        """Return whether the job is known to match. `now_ms` is the store's time."""
        return bool(self.examine(job, now_ms))

    def examine(self, job: Job, now_ms: int, registry: Registry | None = None) -> bool | None:
        """Return whether the job matches, or None if that depends on a handler that `registry` does not describe."""
        if not self._wants_fields(job, now_ms):
            return False
        results = [has_argument(job, argument, registry) for argument in argument_filters(self.argument)]
        return all_match([*results, self._wants_endpoint(job, registry)])

    def _wants_endpoint(self, job: Job, registry: Registry | None) -> bool | None:
        if self.endpoint is None:
            return True
        if self.endpoint != (job.args[0] if job.args else job.kwargs.get("url")):
            return False
        if job.job == _DELIVERY_HANDLER or self.job is not None:
            return True
        if registry is not None and job.job in registry:
            return str(getattr(registry.get(job.job).function, "__module__", "")).startswith("batchq.webhooks.")
        if len(job.args) < 2 and "body" not in job.kwargs:
            return False
        return any(error.get("kind") in _DELIVERY_ERRORS for error in job.errors) or None

    def _wants_fields(self, job: Job, now_ms: int) -> bool:
        outline = Outline.of(job)
        if self.due_ms is not None and not self._is_due_in_time(job, now_ms):
            return False
        if self.host is not None:
            hosts = host_of(outline.worker), host_of(job.worker)
            if _spellings_of_host(self.host).isdisjoint(hosts):
                return False
        return (
            self.wants_outline(outline, now_ms)
            and self.job_group in (None, job.group)
            and self.sequence in (None, job.sequence)
            and (self.status is None or self.status == status_of(job))
            and (self.waits_for is None or self.waits_for in (job.waits_for or ()))
            and (self.search is None or _contains(job, self.search))
        )

    def _is_due_in_time(self, job: Job, now_ms: int) -> bool:
        has_due_time = job.state is State.DELAYED and not job.blocked
        return has_due_time and not self.is_past(job, now_ms)

    def is_past(self, job: Job, now_ms: int) -> bool:
        """Return whether no later job in this job's list can match. Delayed jobs are listed by their due times."""
        return self.due_ms is not None and job.state is State.DELAYED and job.since_ms > now_ms + self.due_ms

    def __str__(self) -> str:
        """Describe the filter as it would follow the word "jobs": " of deliver with error 'timeout'"."""
        from batchq.core.settings.setting_types import show_duration

        phrases = {
            "of": self.job,
            "to": self.endpoint,
            "in batch": self.batch,
            "in error group": self.group,
            "of group": None if self.job_group is None else repr(self.job_group),
            "of sequence": None if self.sequence is None else repr(self.sequence),
            "with argument": " and ".join(map(repr, argument_filters(self.argument))) or None,
            "with error": None if self.error is None else repr(self.error),
            "containing": None if self.search is None else repr(self.search),
            "on host": self.host,
            "since": None if self.since_ms is None else f"{show_duration(self.since_ms)} ago",
            "from": None if self.since_at_ms is None else f"{_show_instant(self.since_at_ms)} on",
            "older than": None if self.older_than_ms is None else show_duration(self.older_than_ms),
            "due within": None if self.due_ms is None else show_duration(self.due_ms),
            "that are": {None: None, True: "suspended", False: "not suspended"}[self.suspended],
            "with status": self.status,
            "waiting for": None if self.waits_for is None else repr(self.waits_for),
        }
        return "".join(f" {words} {value}" for words, value in phrases.items() if value is not None)
