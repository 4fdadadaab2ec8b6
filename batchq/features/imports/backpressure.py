"""Decides how long an import waits for room in a queue."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from batchq.client.producer import Producer
from batchq.errors import Snooze
from batchq.features.imports.starvation import Starvation


@dataclass(slots=True)
class Backpressure:
    producer: Producer
    #: None uses the setting.
    max_pending: int | None
    #: Set for a file that is imported inside a job.
    starvation: Starvation | None
    #: Records which import the job must resume. None for a correction.
    before_snooze: Callable[[], None] | None
    _is_lifted: bool = False

    def limit(self, queue: str) -> int:
        """Return a queue's limit of pending jobs, or 0."""
        if self._is_lifted:
            return 0
        return self.max_pending or self.producer.settings.pending_limit(queue)

    def while_full(self, queue: str) -> None:
        """Raise Snooze if the queue cannot move until the importing job gives up its worker."""
        if self.starvation is None or not self.starvation.is_starved(queue):
            return
        if self.before_snooze is None:
            # A correction that started again would refill the queue with its dead rows, and so might never end.
            self._is_lifted = True
            return
        self.before_snooze()
        raise Snooze(self.starvation.snooze_s, f"the import waits for room in the queue {queue}")
