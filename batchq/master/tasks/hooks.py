"""Calls the app's pool hooks, and reports what the adapter of another library needs to know about a pool."""

import resource
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from batchq.core.handlers.pool_hooks import PoolHooks
from batchq.core.settings.config import Settings
from batchq.master.application import Application, describe
from batchq.master.lifecycle import Lifecycle
from batchq.master.pool import Pool
from batchq.master.tasks.base import Task
from batchq.system.meters import Counts, Meters


def hooks_of(application: Application, settings: Settings) -> Sequence[PoolHooks]:
    """Return the hooks for the master to call. It has none unless it preloads the app."""
    return application.load().registry.pool_hooks if settings.preload else ()


@contextmanager
def around_pool(application: Application, settings: Settings) -> Iterator[tuple[Application, Settings]]:
    """Yield the app and the settings as the hooks leave them."""
    with ExitStack() as stack:
        for hooks in hooks_of(application, settings):
            settings = hooks.before_start(settings)
            stack.callback(hooks.after_stop)
            application = application._replace(description=describe(application.load()))
        yield application, settings


class HookCalls(Task):
    """Makes the calls that belong in the master's loop."""

    def __init__(self, hooks: PoolHooks, lifecycle: Lifecycle, meters: Meters) -> None:
        self._hooks = hooks
        self._lifecycle = lifecycle
        self._meters = meters
        self._has_run = False

    def run(self) -> None:
        if not self._has_run and not self._lifecycle.stop_reason:
            self._hooks.on_ready()
        self._has_run = True
        self._hooks.on_tick(self._running, self._ended)

    def _ended(self) -> int:
        return sum(sum(Counts.of(cells).ends) for _, cells in self._meters.rows())

    def _running(self) -> dict[str, int]:
        return {run.id: child.pid for child in self._lifecycle.pool for run in child.intact_runs()}

    def before_spawn(self) -> None:
        self._hooks.before_fork()

    def before_stop(self) -> None:
        self._hooks.on_stopping(self._lifecycle.stop_reason)


def activity(pool: Pool, meters: Meters) -> dict[str, object]:
    """Return the attempts that each handler has ended, the start of each running job, and the master's resource use."""
    attempts: Counter[str] = Counter()
    for (_, handler), cells in meters.rows():
        attempts[handler] += sum(Counts.of(cells).ends)
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return {
        "attempts": dict(attempts),
        "started_ms": {run.id: run.started_ms for child in pool for run in child.intact_runs()},
        "rusage": {name.removeprefix("ru_"): getattr(usage, name) for name in dir(usage) if name.startswith("ru_")},
    }
