"""The warnings about a pool's settings, which both `batchq start` and `app.pool(isolated=False)` give."""

from collections.abc import Collection, Sequence
from contextlib import closing, suppress

from batchq import log
from batchq.core.settings.config import Settings
from batchq.core.settings.setting_types import DedicatedQueue
from batchq.core.storage.store import Store
from batchq.core.util.text import near
from batchq.errors import StoreError
from batchq.stores.destination import other_store
from batchq.stores.factory import open_store

_HOW_TO_SERVE = "To serve it, name it in `queues` or with -q, together with the pool's other queues."


def warn_about_settings(
    handled: Sequence[str], outside: Settings, settings: Settings, *, is_reload: bool = False
) -> None:
    """Log the warnings. `handled` has the queues of the app's handlers, and `outside` the settings without its code."""
    for mistake in other_store(outside, settings):
        mistake.log()
    _report_unused_queues(handled, settings, is_reload=is_reload)


def warn_about_skipped_table(table: Sequence[DedicatedQueue], served: Collection[str]) -> None:
    """Report the project's dedicated queues that `app.pool` serves with its main workers."""
    why = (
        "app.pool skips the `dedicated` setting, so this queue shares the main workers. Pass the table as "
        'app.pool(dedicated=...), or pass dedicated="none" to end this warning.'
    )
    for entry in table:
        if entry.queue in served:
            log.event("warning", "dedicated_skipped", queue=entry.queue, why=why)


def _report_unused_queues(handled: Sequence[str], settings: Settings, *, is_reload: bool) -> None:
    """Report the queues that the settings name in vain: misspelt ones, and dedicated ones that are not served."""
    served = dict(settings.queues) or handled
    dedicated = [entry.queue for entry in settings.dedicated]
    # A reload does not repeat the warning for a served queue, but nothing else would show a skipped entry.
    named = dedicated if is_reload else [*dict(settings.queues), *dedicated]
    suspects = set(named) - set(handled)
    skipped = [queue for queue in dedicated if queue not in served]
    if not suspects and not skipped:
        return
    # The master reports a store that cannot be used.
    with suppress(StoreError), closing(open_store(settings.store_url, settings, make=False)) as store:
        used = _used_queues(store, handled)
        for queue in sorted(suspects - used):
            why = f"No handler or job uses this queue.{near(queue, sorted(used))}"
            if queue in skipped:
                why += f" Its dedicated entry is skipped. {_HOW_TO_SERVE}"
            log.event("warning", "unused_queue", queue=queue, why=why)
        for queue in skipped:
            if queue in used:
                _report_skipped_entry(store, queue)


def _used_queues(store: Store, handled: Sequence[str]) -> set[str]:
    used = set(handled)
    if names := store.queues():
        # One call finds most of the used queues. Another may have had only delayed or cancelled jobs.
        used.update(name for name, levels in zip(names, store.levels(names), strict=True) if any(levels))
        others = [name for name in names if name not in used]
        used.update(name for name in others if store.enqueued_total(name).jobs)
    return used


def _report_skipped_entry(store: Store, queue: str) -> None:
    counts = store.stats(queue).counts
    waiting = counts["pending"] + counts["delayed"]
    why = f"This pool does not serve the queue, so it has no dedicated workers for it. {_HOW_TO_SERVE}"
    if waiting:
        log.event("warning", "dedicated_skipped", queue=queue, waiting=waiting, why=why)
    else:
        log.event("info", "dedicated_skipped", queue=queue, waiting=0, why=why)
