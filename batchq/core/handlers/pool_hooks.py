"""The points at which the adapter of another library takes part in the life of a pool."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from batchq.core.settings.config import Settings


class PoolHooks:
    """Subclass this, and add an instance to `Registry.pool_hooks`.

    The master calls every method except `around_worker`, if it preloads the app. It renews no leases meanwhile.
    """

    def before_start(self, settings: Settings) -> Settings:
        """Return the settings for the pool. Handlers may still be registered. A reload calls this again."""
        return settings

    def on_ready(self) -> None:
        """Called when the store is open, before the first worker is forked."""

    def on_tick(self, running: Callable[[], Mapping[str, int]], ended: Callable[[], int]) -> None:
        """Called in every turn of the master's loop, which is at least once a second.

        `running` returns the worker's pid for the id of each running job, and `ended` the number of ended attempts.
        """

    def before_fork(self) -> None:
        """Called before each worker is forked."""

    def on_stopping(self, why: str) -> None:
        """Called when a stop begins, while jobs still run. `why` is a signal's name or another reason."""

    def after_stop(self) -> None:
        """Called when the workers have exited, or the pool could not start."""

    def around_worker(self, index: int) -> AbstractContextManager[object]:
        """Return a context that each worker enters on its main thread, outside any event loop.

        `index` numbers the workers from 0. A replacement gets the index of the worker that it replaces.
        """
        return nullcontext()
