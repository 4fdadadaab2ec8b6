"""Lets overlapping webhook deliveries take turns at the application's code. See `batchq.worker.deliveries`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio import Lock
    from concurrent.futures import Executor


@dataclass(slots=True)
class Turn:
    """One job's use of its worker's lock."""

    lock: Lock
    #: The only thread that calls synchronous `secrets` functions.
    thread: Executor
    #: Whether middleware needs the lock again after the request.
    is_needed_afterwards: bool
    is_held: bool = False

    async def take(self) -> None:
        if not self.is_held:
            await self.lock.acquire()
            self.is_held = True

    def end(self) -> None:
        if self.is_held:
            self.is_held = False
            self.lock.release()

    @asynccontextmanager
    async def given_up(self) -> AsyncIterator[None]:
        """Let other jobs have their turns during the block."""
        self.end()
        try:
            yield
        finally:
            if self.is_needed_afterwards:
                await self.take()


#: None unless the current job must take turns.
current_turn: ContextVar[Turn | None] = ContextVar("batchq.turn", default=None)
