"""Tracks spool files whose queues cannot take jobs now, so that the forwarder can go on with other files."""

from __future__ import annotations

from batchq import log
from batchq.core.clock import Clock
from batchq.errors import StoreError

RETRY_S = 5.0

#: The queues that one file has jobs for. Files written by producers have exactly one.
Queues = frozenset[str]


class Blocked:
    """Kept in memory only. The files stay in the inbox's work directory, in order."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._errors: dict[Queues, tuple[float, StoreError]] = {}
        self._files: dict[str, Queues] = {}
        self._logged: set[Queues] = set()

    @property
    def error(self) -> StoreError | None:
        """Why one of the queues is blocked, if any is."""
        return next((error for _, error in self._errors.values()), None)

    def block(self, queues: Queues, error: StoreError) -> None:
        self._errors[queues] = self._clock.monotonic() + RETRY_S, error
        if queues not in self._logged:
            self._logged.add(queues)
            log.event("error", "forwarding_stands", queue=",".join(sorted(queues)), error=str(error))

    def keep(self, name: str, queues: Queues) -> bool:
        """Return whether a file must wait. If so, remember it, so that it is not read on every sweep."""
        if queues in self._errors:
            self._files[name] = queues
        return queues in self._errors

    def skips(self, name: str) -> bool:
        return self._files.get(name) in self._errors

    def expire(self) -> None:
        """Unblock the queues that are due for another attempt."""
        now = self._clock.monotonic()
        self._errors = {queues: entry for queues, entry in self._errors.items() if now < entry[0]}

    def forwarded(self, name: str, queues: Queues) -> None:
        self._files.pop(name, None)
        if queues in self._logged:
            self._logged.remove(queues)
            log.event("warning", "forwarding_goes_on", queue=",".join(sorted(queues)))
