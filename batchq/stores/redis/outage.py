"""Tracks whether a server is unavailable."""

from __future__ import annotations

import os
import threading

from batchq import log
from batchq.core.clock import monotonic
from batchq.stores.redis.replies import Unreached


class Outage:
    """Logs one event when an outage begins and one when it ends."""

    def __init__(self, where: str, events: tuple[str, str] = ("store_unavailable", "store_back")) -> None:
        self._where = where
        self._events = events
        self._lock = threading.Lock()
        #: Log nothing, because the caller or the master reports outages.
        self.quiet = False
        #: Even when quiet, log a rejected connection, which the master may not see.
        self.tells_refusals = False
        #: The number of outages in this process.
        self.count = 0
        #: The start of the current outage on the monotonic clock, if there is one.
        self.since: float | None = None
        #: The server refuses only writes, so a successful read does not end the outage.
        self.refused = False
        #: Jobs that went to the fallback spool during the outage.
        self.spooled = 0
        self._denied = False

    def begin(self, error: BaseException) -> None:
        """Start an outage unless one is in progress. Rejected credentials are logged as such and not counted."""
        denied = isinstance(error, Unreached) and error.denied
        with self._lock:
            if self.since is None:
                self.since = monotonic()
                self.spooled = 0
                self.refused = isinstance(error, Unreached) and error.refused
            elif denied == self._denied:
                return
            self._denied = denied
            self.count += not denied
        rejected = denied or (isinstance(error, Unreached) and "max number of clients" in str(error))
        if not self.quiet or (rejected and self.tells_refusals):
            log.event("error", "store_denied" if denied else self._events[0], error=str(error), pid=os.getpid())

    def end(self) -> None:
        """End the current outage, if any."""
        with self._lock:
            if self.since is None:
                return
            lasted_ms, spooled, self.since = int((monotonic() - self.since) * 1000), self.spooled, None
        if not self.quiet:
            log.event(
                "warning", self._events[1], store=self._where, after_ms=lasted_ms, spooled=spooled, outages=self.count
            )

    def renew_after_fork(self) -> None:
        self._lock = threading.Lock()
