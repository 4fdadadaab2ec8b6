"""Refuses the sizes that a pool cannot have, or that its app's handlers cannot run with."""

from collections.abc import Iterable

from batchq.core.handlers.registry import HandlerSpec, Registry
from batchq.core.settings.config import MAX_PROCESSES, Settings, own_sizes
from batchq.core.settings.dedicated import MAIN, as_flags, divide, how_to_dedicate
from batchq.core.settings.setting_types import DedicatedQueue
from batchq.core.util.definitions import place
from batchq.errors import ConfigError


def check_pool(registry: Registry, settings: Settings) -> None:
    """Raise ConfigError if a pool cannot have the workers that its settings ask for, or cannot deliver webhooks."""
    _check_dedicated(registry, settings)
    _check_concurrency(registry, settings)
    for delivery in registry.deliveries.values():
        # This also lets forked workers share the client.
        delivery.load()


def _check_dedicated(registry: Registry, settings: Settings) -> None:
    groups = divide(settings, registry.queues())
    entries = [entry for entry in settings.dedicated if entry.queue in groups]
    if not entries:
        return
    source = settings.sources["dedicated"]
    total = sum(group.process_bounds[1] for group in groups.values())
    if total > MAX_PROCESSES:
        raise ConfigError(
            f"dedicated: the pool would have {total} workers (from {source}); use at most {MAX_PROCESSES}"
        )
    if MAIN not in groups:
        _refuse_unused_sizes(settings, entries)
    for queue, _, concurrency in entries:
        if problem := _problem_of_entry(registry, groups[queue], settings.concurrency):
            raise ConfigError(f"dedicated: {queue} has a concurrency of {concurrency} (from {source}), but {problem}")


def _refuse_unused_sizes(settings: Settings, entries: Iterable[DedicatedQueue]) -> None:
    keys = own_sizes(settings.sources)
    if not keys:
        return
    given = " and ".join(settings.sources[key] for key in keys)
    if "processes" in keys:
        entries = [entry._replace(processes=settings.process_bounds[1]) for entry in entries]
    if "concurrency" in keys:
        entries = [entry._replace(concurrency=settings.concurrency) for entry in entries]
    source = settings.sources["dedicated"]
    if source == "--dedicated":
        remedy = f"replace {given} and every --dedicated with {as_flags(entries)}"
    else:
        remedy = f"replace {given} with {as_flags(entries)}, or add --dedicated none"
    raise ConfigError(
        f"{keys[0]}: {given} would have no effect, because every served queue has dedicated workers (from {source}); "
        f"{remedy}"
    )


def _problem_of_entry(registry: Registry, group: Settings, main_concurrency: int) -> str | None:
    if registry.pool_hooks and group.concurrency != main_concurrency:
        # Celery's signals, time limits and commands assume one kind of pool.
        return f"all workers of a Celery app need the same; set it to {main_concurrency}, or start a separate pool"
    spec = _unfit_handler(registry, group)
    if spec is None:
        return None
    remedies = "" if spec.batch else "mark it @app.job(threads=True), make it async def, or "
    return f"{_why_unfit(spec)}; {remedies}give the entry processes instead"


def _check_concurrency(registry: Registry, settings: Settings) -> None:
    """Raise ConfigError if the main workers have a handler that cannot run concurrently."""
    main = divide(settings, registry.queues()).get(MAIN)
    spec = None if main is None else _unfit_handler(registry, main)
    if main is None or spec is None:
        return
    many = main.concurrency
    if spec.batch:
        remedy = _remedy_for_batches(registry, main)
    else:
        remedy = (
            "mark it @app.job(threads=True), start with --threads, make it async def, or "
            f"{_other_workers(registry, main, spec.queue)}. For {many} processes instead, use -n {many}"
        )
    raise ConfigError(f"concurrency: {many} jobs at once, but {_why_unfit(spec)}; {remedy}")


def _served_handlers(registry: Registry, group: Settings) -> list[HandlerSpec]:
    queues = dict(group.queues)
    return [spec for spec in map(registry.get, registry.names()) if spec.queue in queues]


def _unfit_handler(registry: Registry, group: Settings) -> HandlerSpec | None:
    """Return the first handler of the group that cannot run with its concurrency."""
    if group.concurrency == 1:
        return None
    for spec in _served_handlers(registry, group):
        can_run_concurrently = group.threads or spec.wraps_async or spec.threads
        if spec.batch or not can_run_concurrently:
            return spec
    return None


def _why_unfit(spec: HandlerSpec) -> str:
    handler = f"handler {spec.name!r} ({place(spec.function)})"
    if spec.batch:
        return f"{handler} is a batch handler, which cannot run concurrently"
    return f"{handler} is synchronous and may not be thread-safe"


def _other_workers(registry: Registry, main: Settings, queue: str) -> str:
    if registry.pool_hooks or len(main.queues) == 1:
        return f"serve its queue {queue!r} with a separate pool (-q)"
    return f"give its queue workers of its own {how_to_dedicate(main, [queue])}"


def _remedy_for_batches(registry: Registry, main: Settings) -> str:
    """Suggest how to serve both batch handlers and concurrent ones."""
    specs = _served_handlers(registry, main)
    batched = sorted({spec.queue for spec in specs if spec.batch})
    single = sorted({spec.queue for spec in specs if not spec.batch})
    if both := [queue for queue in batched if queue in single]:
        entry = "dedicated workers (--dedicated QUEUE), and add it to `queues` or -q if the pool lists its queues"
        workers = "a separate pool" if registry.pool_hooks else entry
        return f"give it a queue of its own (other handlers are on {', '.join(both)}), and serve that with {workers}"
    if not single:
        return "start this pool with -c 1"
    if not registry.pool_hooks:
        return f"give it workers of its own {how_to_dedicate(main, batched)}"
    first = " ".join(f"-q {queue}" for queue in batched)
    second = " ".join(f"-q {queue}" for queue in single)
    # Spell out -c 1, because the environment or a file may set the concurrency.
    return f"start two pools: `batchq start -c 1 {first}` and `batchq start -c {main.concurrency} {second}`"
