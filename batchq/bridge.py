"""A running 0.1.0 process imports this module on its first async enqueue, which may be after an upgrade in place."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from batchq.client import bridge
from batchq.job import NewJob


class Bridge:
    """The interface of 0.1.0, whose results contain no job ids."""

    def __init__(self, send: Callable[[str, Sequence[NewJob]], tuple[list[bool], bool]]) -> None:
        self._bridge = bridge.Bridge(lambda queue, jobs: ([job.id for job in jobs], *send(queue, jobs)))
        self.run = self._bridge.run

    async def send(self, queue: str, job: NewJob) -> tuple[bool, bool]:
        return (await self._bridge.send(queue, job))[1:]
