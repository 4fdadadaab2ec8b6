"""A bounded pool of links.

It holds no lock and counts links by weak reference, so an exception raised by a signal handler at any point can neither
block the pool nor shrink it for good.
"""

from __future__ import annotations

import os
import queue
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from weakref import WeakSet

from batchq.stores.redis.transport.link import Link

MAX_LINKS = 64
#: The limit starts low and grows while callers wait. Many simultaneous TLS handshakes would all miss their deadlines.
INITIAL_LIMIT = 8
#: Waiters poll in case a link was lost. The more there are, the less often each polls, to leave CPU for the calls.
_RECHECK_S = 0.1
_RECHECKS_PER_S = 200


class LinkPool:
    def __init__(self, create: Callable[[], Link]) -> None:
        self.pid = os.getpid()
        self._create = create
        self._limit = INITIAL_LIMIT
        self._links: WeakSet[Link] = WeakSet()
        self._idle: deque[Link] = deque()
        self._waiters: deque[queue.SimpleQueue[Link]] = deque()

    def take(self) -> Link | None:
        """Return an idle or new link, or None if all are in use."""
        try:
            return self._idle.pop()
        except IndexError:
            if len(self._links) >= self._limit:
                return None
        link = self._create()
        # Checked again, because creating a link lets other threads run.
        if len(self._links) >= self._limit:
            return None
        self._links.add(link)
        return link

    def wait(self, give_up: Callable[[], bool]) -> Link | None:
        """Wait for a link, first come first served. Return None once `give_up()` is true."""
        waiter: queue.SimpleQueue[Link] = queue.SimpleQueue()
        self._waiters.append(waiter)
        try:
            while (link := self.take()) is None and not give_up():
                with suppress(queue.Empty):
                    return waiter.get(timeout=max(_RECHECK_S, len(self._waiters) / _RECHECKS_PER_S))
            return link
        finally:
            with suppress(ValueError):
                self._waiters.remove(waiter)
            if not waiter.empty():
                self.release(waiter.get())

    def release(self, link: Link) -> None:
        if link.pid != self.pid:
            # It was in use when the process forked.
            link.close()
            return
        if self._waiters:
            self._limit = min(self._limit + 1, MAX_LINKS)
            with suppress(IndexError):
                self._waiters.popleft().put(link)
                return
        self._idle.append(link)

    def detach(self) -> Link | None:
        """Take an idle link and stop counting it, so that its holder can take another without deadlock."""
        try:
            link = self._idle.pop()
        except IndexError:
            return None
        self._links.discard(link)
        return link

    def attach(self, link: Link) -> None:
        """Return a detached link."""
        if len(self._links) >= MAX_LINKS:
            link.close()
            return
        self._links.add(link)
        self.release(link)

    def close(self) -> None:
        """Close the idle links. The pool remains usable."""
        while link := self.detach():
            link.close()
