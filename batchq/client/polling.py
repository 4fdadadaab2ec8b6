"""The loop of every call that waits for jobs."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from batchq.client.diagnosis import Diagnosis
from batchq.client.producer import Producer
from batchq.core.durations import Duration
from batchq.errors import milliseconds

R = TypeVar("R")

#: The pause between two polls grows from the first value to the last.
FIRST_WAIT_S, LAST_WAIT_S = 0.01, 1.0


class ResultPoller:
    """Polls at growing intervals until there is a result or the time is over. The diagnosis says why it waits."""

    def __init__(
        self,
        producer: Producer,
        timeout: Duration | None,
        diagnosis: Diagnosis,
        *,
        first_wait_s: float = FIRST_WAIT_S,
        is_one_job: bool = False,
    ) -> None:
        self._producer, self.diagnosis, self._is_one_job = producer, diagnosis, is_one_job
        self._timeout_s = None if timeout is None else milliseconds(timeout, "timeout") / 1000
        self._started = producer.clock.monotonic()
        self._pause_s = first_wait_s
        #: The state that a TimeoutError reports. A poll may update it.
        self.state = "it is still in progress"

    def until(self, poll: Callable[[], list[R]], name: str, failure: str = " did not finish") -> R:
        """Poll until the list has an item, and return that. A TimeoutError starts with `name` and `failure`."""
        while not isinstance(found := self._poll(poll, name + failure), list):
            self._producer.sleep(found)
        return found[0]

    async def auntil(self, poll: Callable[[], list[R]], name: str, failure: str = " did not finish") -> R:
        import asyncio

        if self._producer.harness is not None:
            return await self._producer.harness.acall(lambda: self.until(poll, name, failure))
        while not isinstance(found := await self._producer.arun(lambda: self._poll(poll, name + failure)), list):
            await asyncio.sleep(found)
        return found[0]

    def _poll(self, poll: Callable[[], list[R]], failure: str) -> list[R] | float:
        """Return what the poll found, or the seconds to pause."""
        if found := poll():
            return found
        self._producer.check_pools()
        pause, elapsed_s = self._pause_s, self._producer.clock.monotonic() - self._started
        if self._timeout_s is not None:
            if elapsed_s >= self._timeout_s:
                # The state of a single job already says whether it is pending or active.
                why = self.diagnosis.explain(with_normal=not self._is_one_job)
                raise TimeoutError(f"{failure} within {self._timeout_s:g} s; {self.state}{why and '. '}{why}")
            pause = min(pause, self._timeout_s - elapsed_s)
        self.diagnosis.warn_if_due()
        self._pause_s = min(self._pause_s * 1.5, LAST_WAIT_S)
        return pause
