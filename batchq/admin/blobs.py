"""Finds the files in the `blobs` folder that nothing in the store refers to."""

import os
import time

from batchq.core.formats.blobs import NAME
from batchq.core.storage.store import Store
from batchq.errors import ConfigError


def unused_blobs(store: Store, sizes: dict[str, int]) -> dict[str, int]:
    """Return those of these files that nothing refers to. Raises if a part of the store is unreadable."""
    if not store.queues():
        raise ConfigError("The store has no queues, so it may not be the one that uses these blobs. Check its URL.")
    unused = dict(sizes)
    # A workflow moves a result between keys and queues, so a single pass could miss it.
    for _ in range(2):
        if not unused:
            break
        for queue in store.queues():
            for payload in store.monitor().payloads(queue):
                if b".blob" in payload:
                    for name in NAME.findall(payload.decode("latin-1")):
                        unused.pop(name, None)
    return unused


def old_blobs(folder: str, min_age_ms: int) -> dict[str, int]:
    """Return the names and sizes of the files that are at least this old."""
    found, written_before_s = {}, time.time() - min_age_ms / 1000
    try:
        with os.scandir(folder) as entries:
            for entry in entries:
                try:
                    if NAME.fullmatch(entry.name) and (status := entry.stat()).st_mtime <= written_before_s:
                        found[entry.name] = status.st_size
                except FileNotFoundError:
                    # A map has deleted it.
                    continue
    except OSError as error:
        raise ConfigError(f"blobs: cannot read {folder}: {error.strerror}.") from None
    return found
