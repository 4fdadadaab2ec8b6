"""Middleware: hooks around enqueueing jobs and around every call of a handler."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from batchq.context import metadata_of
from batchq.core.formats.payload import pack_fields
from batchq.core.formats.record import MAX_WEIGHT
from batchq.core.handlers.mistakes import Mistake
from batchq.core.handlers.policy import Ambient, check_label
from batchq.core.handlers.registry import HandlerSpec, check_count
from batchq.core.jobs.attempt import Prepared
from batchq.core.util.functions import check_function, is_async, is_generator, sync_result
from batchq.core.util.stored_names import name_part
from batchq.errors import ConfigError

if TYPE_CHECKING:
    from uuid import UUID

_NOTHING = nullcontext()


@dataclass(frozen=True, slots=True)
class OutgoingJob:
    """A job that is about to be enqueued. Middleware may add plain JSON values to `metadata`."""

    name: str
    """The handler's name."""
    queue: str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    metadata: dict[str, Any] = field(default_factory=dict)
    fields: dict[str, Any] = field(default_factory=dict)
    """Fields of the stored job. Reserved for batchq's own middleware."""
    _scopes: list[str] = field(default_factory=list)
    _group: dict[str, Any] = field(default_factory=dict)

    def set_group(self, group: str | int | UUID | None, *, weight: int = 1) -> None:
        """Put the job in a group, unless its handler or its call gives it one. None sets no group."""
        if group is not None:
            self._group.update(group=check_label(group, "set_group"), weight=check_count(weight, "weight", MAX_WEIGHT))

    def scope_unique(self, scope: str | int | UUID | None) -> None:
        """Apply `unique` and `debounce` only among jobs with the same scope, such as a tenant. None adds no scope."""
        if scope is None:
            return
        if not isinstance(scope := name_part(scope, "scope_unique"), str | int):
            from uuid import UUID  # Slow to import, and most producers do not need it.

            if not isinstance(scope, UUID):
                raise TypeError(f"scope_unique: expected a string, an integer or a UUID, found {scope!r:.60}")
        self._scopes.append(str(scope))


class Invocation(NamedTuple):
    """One call of a handler. To change the arguments, pass on `invocation._replace(kwargs=...)`."""

    spec: HandlerSpec
    jobs: Sequence[Prepared]
    """One job, unless this is a batch handler."""
    args: Sequence[Any]
    kwargs: dict[str, Any]
    cancel_reason: Callable[[], BaseException | None]
    """After an asyncio.CancelledError, returns the worker's reason (such as JobTimeout), if it had one."""

    @property
    def name(self) -> str:
        """The handler's name."""
        return self.spec.name

    @property
    def queue(self) -> str:
        return self.jobs[0].claim.queue

    @property
    def metadata(self) -> dict[str, Any]:
        """The job's metadata. For a batch handler, only the entries that are equal in all of its jobs."""
        first, *others = (metadata_of(job.claim) for job in self.jobs)
        common = dict(first)
        for other in others:
            common = dict(item for item in common.items() if item in other.items())
        if others and (differing := set(first).union(*others) - common.keys()):
            return _CommonMetadata(common, differing, self.spec)
        return common


class _CommonMetadata(dict[str, Any]):
    """Warns when middleware reads a key that is missing because it differs between the jobs of a call."""

    def __init__(self, common: dict[str, Any], differing: set[str], spec: HandlerSpec) -> None:
        super().__init__(common)
        self._differing = differing
        self._spec = spec

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)

    def __missing__(self, key: str) -> Any:
        self._warn_if_differs(key)
        raise KeyError(key)

    def get(self, key: str, default: Any = None, /) -> Any:
        self._warn_if_differs(key)
        return super().get(key, default)

    def _warn_if_differs(self, key: str) -> None:
        if key in self._differing and self._spec.producer is not None:
            why = (
                f"Middleware gets no {key!r:.60} for the batch handler {self._spec.name}, because it differs between "
                "the jobs of a call. Read job.metadata for each job in the handler. In the middleware, first test "
                f"`{key!r:.60} in invocation.metadata`."
            )
            Mistake("metadata_differs", self._spec.name, why).report(self._spec.producer.registry)


Next = Callable[[Invocation], Any]
AsyncNext = Callable[[Invocation], Awaitable[Any]]


class Middleware:
    """Override the hooks that you need, and pass an instance to `App.add_middleware`."""

    applies_to_stored_schedules: bool | None = None
    """Whether `App.save_schedule` calls `before_enqueue`, so that every run gets its metadata and group. None means
    no, with a warning.
    """

    def before_enqueue(self, job: OutgoingJob, /) -> None:
        """Called for each job before it is serialized. Raise an exception to reject the job.

        With `enqueue_on_commit`, this runs at once, and `around_enqueue` runs at the commit. A batch's callback has no
        arguments yet. A workflow's step has None in place of each result, and no `around_enqueue` call.
        """

    def around_enqueue(self, name: str, queue: str, /) -> AbstractContextManager[object]:
        """Return a context manager that wraps one enqueue call, with one job or many."""
        return _NOTHING

    def around_run(self, invocation: Invocation, /) -> AbstractContextManager[object]:
        """Return a context manager that wraps a handler of any kind, in its thread or task and under its time limit."""
        return _NOTHING

    def call(self, call_next: Next, invocation: Invocation, /) -> Any:
        """Wrap a synchronous handler. What this returns or raises decides the job's outcome."""
        with self.around_run(invocation):
            return call_next(invocation)

    async def acall(self, call_next: AsyncNext, invocation: Invocation, /) -> Any:
        """Wrap an async handler. What this returns or raises decides the job's outcome."""
        with self.around_run(invocation):
            return await call_next(invocation)


def overrides(middleware: Middleware, hook: str) -> bool:
    return getattr(getattr(middleware, hook), "__func__", None) is not getattr(Middleware, hook)


def may_add_lasting_metadata(middleware: Middleware) -> bool:
    """Middleware that does not apply to stored schedules has said that its metadata belongs to one request."""
    return overrides(middleware, "before_enqueue") and middleware.applies_to_stored_schedules is not False


def check_middleware(middleware: object) -> None:
    """Raise ConfigError for hooks that would be called without running their body."""
    if not isinstance(middleware, Middleware):
        raise ConfigError(f"Expected an instance of a batchq.Middleware subclass, found {middleware!r:.100}.")
    for name in ("before_enqueue", "around_enqueue", "around_run", "call"):
        hook, label = getattr(middleware, name), f"{type(middleware).__name__}.{name}"
        if is_async(hook) or inspect.isasyncgenfunction(inspect.unwrap(hook)):
            raise ConfigError(f"{label} must not be async. Only acall can await.")
        if is_generator(hook):
            raise ConfigError(f"{label} is a generator. Only the around_ hooks can yield, with @contextmanager.")
    check_function(middleware.acall, f"{type(middleware).__name__}.acall")


def enqueue_fields(middleware: Sequence[Middleware], job: OutgoingJob) -> tuple[bytes, Ambient]:
    """Call the `before_enqueue` hooks, and return what they added to the row and to the policy."""
    for layer in middleware:
        sync_result(layer.before_enqueue(job), "before_enqueue")  # type: ignore[func-returns-value]
    fields = job.fields | {"metadata": job.metadata} if job.metadata else job.fields
    return pack_fields(fields), Ambient(job._scopes, **job._group)


def around_enqueue(middleware: Sequence[Middleware], name: str, queue: str) -> AbstractContextManager[None, None]:
    for layer in middleware:
        if getattr(layer.around_enqueue, "__func__", None) is not Middleware.around_enqueue:
            return _around_enqueue(middleware, name, queue)  # type: ignore[return-value]
    return _NOTHING


@contextmanager
def _around_enqueue(middleware: Sequence[Middleware], name: str, queue: str) -> Iterator[None]:
    with ExitStack() as stack:
        try:
            for layer in middleware:
                stack.enter_context(layer.around_enqueue(name, queue))
            yield
            return
        except BaseException as error:
            failure = error
            raise
    # A hook suppressed the error, but the caller must learn that the job was not stored.
    raise failure


def compose(middleware: Sequence[Middleware], call: Next, acall: AsyncNext) -> tuple[Next, AsyncNext]:
    """Build the synchronous and the async chain, with the first middleware outermost."""
    for layer in reversed(middleware):
        call, acall = partial(layer.call, call), partial(layer.acall, acall)
    return call, acall
