"""Remembers the imports whose dead jobs `dead_limit` has deleted, so that `--only-changed` offers their rows again.

An import's counts do not say why a dead job is gone, and they can expire before the next export.
"""

from collections.abc import Sequence
from contextlib import suppress

from batchq.core.formats.states import State
from batchq.core.storage.store import NotConfirmed, Store
from batchq.core.util.durations import DAY
from batchq.errors import StoreFull

#: As long as the digests of an import's rows are kept.
KEEP_MS = 60 * DAY


def imports_of(store: Store, queue: str, dead_ids: Sequence[str]) -> set[str]:
    """Return the ids of these jobs' imports. The batch of a correction has its import's id before a dot."""
    if not dead_ids:
        return set()
    outlines = store.monitor().outlines_of(queue, State.DEAD, dead_ids)
    return {one.batch.partition(".")[0] for one in outlines if one.batch.startswith("import-")}


def remember(store: Store, import_ids: set[str]) -> set[str]:
    """Return the imports that a full store has refused to remember."""
    try:
        for import_id in sorted(import_ids):
            with suppress(NotConfirmed):
                store.save_expiring_value(_key(import_id), b"true", KEEP_MS)
    except StoreFull:
        return import_ids
    return set()


def were_deleted(store: Store, import_id: str) -> bool:
    return bool(store.expiring_value(_key(import_id)))


def _key(import_id: str) -> str:
    return f"dead-limit:{import_id}"
