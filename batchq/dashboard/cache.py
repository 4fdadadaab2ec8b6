"""Shares query results between viewers, to limit the load that open pages put on the store."""

import threading
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any

from batchq.core.util.clock import monotonic

#: A result is kept for this many times the duration of its query, within these bounds.
COST_FACTOR, MIN_AGE_S, MAX_AGE_S = 100, 1.0, 120.0
MAX_ENTRIES = 32


@dataclass(slots=True)
class _Entry:
    lock: threading.Lock = field(default_factory=threading.Lock)
    value: Any = None
    read_at: float = 0.0
    expires_at: float = 0.0


class Cache:
    def __init__(self) -> None:
        self._entries: dict[Hashable, _Entry] = {}

    def get(self, key: Hashable, query: Callable[[], Any], max_age_s: float) -> tuple[Any, float]:
        """Return the result and its age in seconds. Concurrent callers wait for one query."""
        if key not in self._entries and len(self._entries) >= MAX_ENTRIES:
            self._entries = {}
        entry = self._entries.setdefault(key, _Entry())
        asked_at = monotonic()
        with entry.lock:
            if asked_at >= min(entry.expires_at, entry.read_at + max_age_s):
                began = monotonic()
                entry.value = query()
                entry.read_at = monotonic()
                entry.expires_at = entry.read_at + max(MIN_AGE_S, (entry.read_at - began) * COST_FACTOR)
            return entry.value, monotonic() - entry.read_at
