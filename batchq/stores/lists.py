"""Reads the lists that all queues share. In a Cluster, one of them can be on a failed node while most queues work."""

from collections.abc import Callable
from functools import cached_property, partial
from typing import Any

from batchq.core.formats.schedule import DIRECTORY
from batchq.core.storage.store import Store
from batchq.errors import QueueUnavailable

#: Two keys of `SharedLists.unread`.
POOLS, QUEUES = "the list of pools", "the list of queues"


class SharedLists:
    """One reading of the lists. A list that is on a failed node is None, and `unread` says so.

    `known` has the queues to fall back on. It is updated, so that a server can pass the same set to each reading.
    """

    def __init__(self, store: Store, known: set[str] | None = None) -> None:
        self._store = store
        self._known = set() if known is None else known
        #: The errors, by the description of what could not be read.
        self.unread: dict[str, QueueUnavailable] = {}

    @cached_property
    def masters(self) -> list[dict[str, Any]] | None:
        return self._read(POOLS, self._store.masters)

    @cached_property
    def with_declared_schedules(self) -> list[str] | None:
        return self._read("the list of queues with declared schedules", self._store.scheduled_queues)

    @cached_property
    def with_stored_schedules(self) -> list[str] | None:
        read = partial(self._store.scheduled_queues, stored=True)
        queues = self._read("the list of queues with stored schedules", read)
        if queues is None:
            return None
        return [queue for queue in queues if queue != DIRECTORY]

    @cached_property
    def queues(self) -> list[str]:
        """All queues or, without their list, those that are known otherwise. Raises QueueUnavailable if none is."""
        names = self._read(QUEUES, self._store.queues)
        if names is not None:
            self._known.update(names)
            self._known.intersection_update(names)
            return names
        for master in self.masters or ():
            self._known.update(master.get("queues", ()))
        self._known.update(self.with_declared_schedules or (), self.with_stored_schedules or ())
        if not self._known:
            raise self.unread[QUEUES]
        return sorted(self._known)

    def _read[T](self, what: str, read: Callable[[], T]) -> T | None:
        try:
            return read()
        except QueueUnavailable as error:
            self.unread[what] = error
            return None
