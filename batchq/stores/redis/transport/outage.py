"""Tracks whether a server is unavailable."""

import os
import threading

from batchq import log
from batchq.core.util.clock import monotonic
from batchq.core.util.forks import PerProcess
from batchq.stores.redis.transport.replies import AttemptFailed

#: Explanations for the events whose names are not self-explanatory.
_WHY = {
    "forwarding_stands": "spooled jobs wait until the store has room",
    "store_takes": "the store accepts jobs again",
}


class Outage:
    """Logs one event when an outage begins and one when it ends."""

    def __init__(self, where: str, events: tuple[str, str] = ("store_unavailable", "store_back")) -> None:
        self._where = where
        self._events = events
        self._lock = PerProcess(threading.Lock)
        #: Log nothing, because the caller or the master reports outages.
        self.quiet = False
        #: Even when quiet, log a rejected connection, which the master may not see.
        self.logs_refusals = False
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
        denied = isinstance(error, AttemptFailed) and error.denied
        with self._lock.get():
            if self.since is None:
                self.since = monotonic()
                self.spooled = 0
                self.refused = isinstance(error, AttemptFailed) and error.refused
            elif denied == self._denied:
                return
            self._denied = denied
            if not denied:
                self.count += 1
        rejected = denied or (isinstance(error, AttemptFailed) and error.is_client_limit)
        if not self.quiet or (rejected and self.logs_refusals):
            why = None if denied else _WHY.get(self._events[0])
            log.event(
                "error", "store_denied" if denied else self._events[0], error=str(error), pid=os.getpid(), why=why
            )

    def end(self) -> None:
        """End the current outage, if any."""
        with self._lock.get():
            if self.since is None:
                return
            lasted_ms, spooled, self.since = int((monotonic() - self.since) * 1000), self.spooled, None
        if not self.quiet:
            log.event(
                "warning",
                self._events[1],
                store=self._where,
                after_ms=lasted_ms,
                spooled=spooled,
                outages=self.count,
                why=_WHY.get(self._events[1]),
            )


class PartOutages:
    """The outages of single cluster nodes and slots.

    An outage ends when one of the slots that failed is served again, because a node may never return.
    """

    def __init__(self, whole: Outage) -> None:
        self._whole = whole
        self._by_part: dict[str, tuple[Outage, set[int | None]]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_part)

    def get(self, part: str) -> Outage | None:
        return self._by_part.get(part, (None,))[0]

    def begin(self, error: AttemptFailed) -> None:
        # A command without a key goes to another node next time.
        if error.slot is not None:
            outage, slots = self._by_part.setdefault(error.part, (Outage(error.part), set()))
            slots.add(error.slot)
            outage.quiet, outage.logs_refusals = self._whole.quiet, self._whole.logs_refusals
            outage.begin(error)

    def end(self, served: set[int | None], *, writes: bool) -> None:
        for part, (outage, slots) in self._by_part.copy().items():
            if (writes or not outage.refused) and not slots.isdisjoint(served):
                self._by_part.pop(part, None)
                outage.end()
