"""The mistakes that an app's declarations and settings show, without any job."""

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from batchq.core.handlers.limits import Limit, parse_rate, windows
from batchq.core.handlers.mistakes import Mistake
from batchq.core.handlers.registry import HandlerSpec, Registry
from batchq.core.settings.config import Settings
from batchq.core.util.text import plural, span
from batchq.core.values.arity import signature_of
from batchq.job import Job

#: A rate that is split into windows shorter than this delays no job noticeably.
_NOTICEABLE_WINDOW_MS = 60_000
#: The positional arguments with which each method of a middleware is called.
_MIDDLEWARE_ARGUMENTS = {
    "before_enqueue": ["job"],
    "around_enqueue": ["name", "queue"],
    "around_run": ["invocation"],
    "call": ["call_next", "invocation"],
    "acall": ["call_next", "invocation"],
}


class HookOwner(Protocol):
    """The parts of an App that hold its hooks."""

    registry: Registry
    worker_start_hooks: list[Callable[[], object]]
    worker_stop_hooks: list[Callable[[], object]]
    dead_hooks: list[Callable[[Job], object]]


def handler_mistakes(registry: Registry, settings: Settings, *, is_pool: bool) -> Iterator[Mistake]:
    """Yield the mistakes in the handlers' declarations.

    Unless `is_pool` is true, the settings lack the flags of `batchq start`.
    """
    served = [name for name, _ in settings.queues] or registry.queues()
    for spec in map(registry.get, registry.names()):
        if spec.validate and (unusable := spec.types.unusable_annotations()):
            why = (
                f"The jobs of {spec.name} will die, because validate=True cannot use the annotation of "
                f"{', '.join(unusable)}. Annotate one supported type that is imported at run time, or Any."
            )
            yield Mistake("unusable_annotation", spec.name, why)
        is_delivery = spec.name in registry.deliveries
        if spec.queue in served and not is_delivery and _ignores_concurrency(spec, settings, is_pool=is_pool):
            lacking = "a concurrency in its dedicated entry" if settings.entry_for(spec.queue) else "--concurrency"
            why = (
                f"concurrency={spec.concurrency} has no effect on {spec.name}: it applies within one worker, which "
                f"runs one job at a time without {lacking}. To limit all workers, use limit={spec.concurrency}."
            )
            yield Mistake("concurrency_ignored", spec.name, why)
        if spec.queue in served:
            yield from _split_rates(spec.limits, spec.name, spec.queue)
            yield from _limited_batch(spec, registry)
            yield from _no_time_to_confirm(spec, settings)
    for queue, limit in registry.queue_limits.items():
        if queue in served:
            yield from _split_rates([limit], None, queue)


def _split_rates(limits: Sequence[Limit], handler: str | None, queue: str) -> Iterator[Mistake]:
    """Yield a warning for each rate that is enforced in shorter windows than it names.

    Without a handler, the limits are the queue's.
    """
    for limit in limits:
        if limit.rate is None or limit.cost is not None:
            continue
        count, window_ms = windows(limit.rate)
        if (count, window_ms) == parse_rate(limit.rate) or window_ms < _NOTICEABLE_WINDOW_MS:
            continue
        owner = handler or f"queue {queue}"
        declaration = "its Limit, or to a named one in limits=[...] with the same key" if handler else "limit_queue"
        why = (
            f'rate="{limit.rate}" of {owner} starts at most {count:,} jobs in each {span(window_ms)}. To allow the '
            f"whole quota at once, pass the rate and cost=lambda *args, **kwargs: 1 to {declaration}. "
            f'To keep this pace, write rate="{count}/{window_ms / 1000:.12g}s".'
        )
        yield Mistake("rate_split", handler, why)


def _limited_batch(spec: HandlerSpec, registry: Registry) -> Iterator[Mistake]:
    # The jobs of many keys can fill a list together.
    without_key = [one for one in registry.limits_of(spec, spec.queue) if one.key is None]
    sizes = [one.limit for one in without_key if one.limit]
    if sizes and min(sizes) < spec.batch:
        why = (
            f"{spec.name} has batch={spec.batch}, but gets at most {plural(min(sizes), 'job')} in each call, because "
            f"a limit counts jobs, not calls. Raise the limit to {spec.batch}, or lower batch. For one call at a "
            "time, remove the limit, and give the handler a queue that one worker serves."
        )
        yield Mistake("batch_limited", spec.name, why)


def _no_time_to_confirm(spec: HandlerSpec, settings: Settings) -> Iterator[Mistake]:
    """Report a timeout of which a step's failed wait for the replicas would take half or more."""
    confirms_steps = "+sentinel://" in settings.store_url and "replicas" in settings.enqueue_confirm
    timeout_ms = spec.timeout_ms or settings.timeout_ms
    if not (confirms_steps and spec.durable and timeout_ms):
        return
    if timeout_ms <= settings.socket_timeout_ms:
        why = (
            f"{spec.name} can exceed its timeout of {span(timeout_ms)} when a replica fails, because saving a step "
            f"then waits for up to {settings.socket_timeout_ms / 2000:g}s under enqueue_confirm. "
            f"Raise the timeout above socket_timeout, which is {span(settings.socket_timeout_ms)}."
        )
        yield Mistake("timeout_too_short", spec.name, why)


def _ignores_concurrency(spec: HandlerSpec, settings: Settings, *, is_pool: bool) -> bool:
    entry = settings.entry_for(spec.queue)
    if not spec.concurrency or (entry.concurrency > 1 if entry else "concurrency" in settings.sources):
        return False
    if any(one.limit and not one.per_worker for one in spec.limits):
        return False
    can_run_concurrently = spec.wraps_async or spec.threads or settings.threads
    return is_pool or not can_run_concurrently


def hook_mistakes(app: HookOwner) -> Iterator[Mistake]:
    """Report the hooks whose parameters do not fit the arguments that they will get."""
    for hook in app.worker_start_hooks:
        yield from _uncallable_hook("on_worker_start", hook, [])
    for hook in app.worker_stop_hooks:
        yield from _uncallable_hook("on_worker_stop", hook, [])
    for dead_hook in app.dead_hooks:
        yield from _uncallable_hook("on_dead", dead_hook, ["job"])
    for middleware in app.registry.middleware:
        for method, arguments in _MIDDLEWARE_ARGUMENTS.items():
            yield from _uncallable_hook("middleware", getattr(middleware, method), arguments)


def _uncallable_hook(kind: str, hook: Callable[..., object], arguments: Sequence[str]) -> Iterator[Mistake]:
    try:
        # A decorator may supply arguments, so only the outermost function counts.
        signature = signature_of(hook, follow_wrapped=False)
    except TypeError, ValueError:
        # Some built-in functions have no signature.
        return
    try:
        signature.bind(*arguments)
    except TypeError as error:
        name = getattr(hook, "__qualname__", type(hook).__name__)
        why = f"The {kind} hook {name} will fail: {error}. Change it to accept the call {name}({', '.join(arguments)})."
        if kind == "on_dead":
            why += " The job's errors are in job.errors, newest first."
        yield Mistake("hook_failed", None, why)
