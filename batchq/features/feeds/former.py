"""Finds the key file that a feed had before its handler was renamed, or its store has moved.

Its keys are never copied, because a moved store looks exactly like staging beside production.
"""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from batchq.client.producer import Producer
from batchq.core.util.files import write_durably
from batchq.core.util.json import orjson
from batchq.core.util.text import utf8
from batchq.features.feeds.record import FeedRecord
from batchq.features.imports.request import Options
from batchq.features.imports.stored.directory import hash_of


class FormerFeed:
    """The last feed of this name and owner in a state folder. A small file there names its key file and handlers."""

    def __init__(self, options: Options, keys_path: str) -> None:
        self._options = options
        self._own_keys = Path(keys_path)
        self._path = self._own_keys.with_name(hash_of([utf8(str(options.name)), *options.owner]) + ".feed")
        self._keys, self._job, self._on_removed = "", "", None
        with suppress(OSError, ValueError):
            self._keys, self._job, self._on_removed = orjson.loads(self._path.read_bytes())

    def keys_path(self) -> str | None:
        """Return its key file if it shares a handler with this feed, so that it may have had the same target."""
        if self._job != self._options.job and self._on_removed != self._options.on_removed:
            return None
        path = self._own_keys.parent / self._keys
        return str(path) if os.path.isfile(path) else None

    def forget_if_renamed(self, producer: Producer) -> None:
        """Take it off the list of feeds if the app no longer has its handler."""
        registry, store = producer.registry, producer.store
        if self._job and self._job not in registry and self._options.job in registry:
            FeedRecord.of(store, replace(self._options, job=self._job)).forget(store)

    def succeed(self) -> None:
        """Record this feed as the last one."""
        own = [self._own_keys.name, self._options.job, self._options.on_removed]
        if own != [self._keys, self._job, self._on_removed]:
            with suppress(OSError):
                write_durably(str(self._path), [orjson.dumps(own)])
