"""Keeps jobs that were repeatedly lost from running together, so that only the one that causes the loss dies.

When a whole pool or a concurrent worker is killed, each running job is recorded as lost, and all are retried. The
store's limiters cannot separate them, because a limiter belongs to one queue and a pool serves several.
"""

import random
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from operator import attrgetter
from typing import TYPE_CHECKING

from batchq.core.jobs.middleware import Invocation, Middleware
from batchq.errors import Snooze
from batchq.job import Claim
from batchq.stores.recovery import SUSPECT_LOSSES

if TYPE_CHECKING:
    from batchq.system.scoreboard import Slot

#: The longest snooze of a suspect while another one runs.
SNOOZE_S = 5.0

_losses = attrgetter("lost")


class OneSuspectAtATime(Middleware):
    """A worker adds this once it has claimed a suspect. Other jobs run as usual."""

    def __init__(self, slot: Slot) -> None:
        self._slot = slot
        #: The pool's lock does not exclude the other jobs of this process.
        self._lock = threading.Lock()
        self.is_needed = False

    def detect(self, claims: Sequence[Claim]) -> bool:
        """Return whether these claims include the worker's first suspect."""
        if self.is_needed or max(map(_losses, claims), default=0) < SUSPECT_LOSSES:
            return False
        self.is_needed = True
        return True

    @contextmanager
    def around_run(self, invocation: Invocation) -> Iterator[None]:
        with ExitStack() as held:
            if invocation.jobs[0].claim.lost >= SUSPECT_LOSSES and not self._acquire(held):
                raise Snooze(SNOOZE_S * random.uniform(0.2, 1))
            yield

    def _acquire(self, held: ExitStack) -> bool:
        if not self._lock.acquire(blocking=False):
            return False
        held.callback(self._lock.release)
        held.callback(self._slot.unlock_pool)
        return self._slot.try_lock_pool()
