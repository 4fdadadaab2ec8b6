"""Lets the concurrent calls of an async handler continue one at a time, in an order that every replay repeats.

Without this, a replay would end all saved calls at once, and a race between them could have another winner.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from heapq import heappop, heappush
from itertools import count

#: The iterations of the event loop in which a handler can act on one result, for example by cancelling other calls.
GAP_ITERATIONS = 16


class Stage(IntEnum):
    """What a call does next. Earlier stages go first."""

    #: It returns a saved result. These are ordered as in the journal.
    RETURN = 0
    #: It ends a sleep or a wait. These are ordered by when they became due.
    END = 1
    #: It begins. These all go together.
    BEGIN = 2


class Turns:
    def __init__(self) -> None:
        self._queue: list[tuple[Stage, tuple[int, ...], int, asyncio.Future[None]]] = []
        self._arrivals = count()
        self._pauses = self._countdown = 0

    async def wait(self, stage: Stage, order: tuple[int, ...]) -> None:
        turn = asyncio.get_running_loop().create_future()
        heappush(self._queue, (stage, order, next(self._arrivals), turn))
        self._restart_countdown()
        await turn

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Surround a store call, whose caller may be next in the journal."""
        self._pauses += 1
        try:
            yield
        finally:
            self._pauses -= 1
            self._restart_countdown()

    def _restart_countdown(self) -> None:
        if self._queue:
            if not self._countdown:
                asyncio.get_running_loop().call_soon(self._count_down)
            self._countdown = GAP_ITERATIONS

    def _count_down(self) -> None:
        self._countdown -= 1
        if self._countdown:
            asyncio.get_running_loop().call_soon(self._count_down)
        elif not self._pauses:
            self._release_next()
            self._restart_countdown()

    def _release_next(self) -> None:
        while self._queue:
            stage, _, _, turn = heappop(self._queue)
            if not turn.cancelled():
                turn.set_result(None)
                if stage is not Stage.BEGIN:
                    return
