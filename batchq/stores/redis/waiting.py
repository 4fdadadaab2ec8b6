"""Waits for notifications with BLPOP on dedicated connections, which callers watch in a selector."""

from __future__ import annotations

import selectors
from collections.abc import Callable, Sequence

from batchq.core.clock import monotonic
from batchq.errors import StoreDenied, StoreUnavailable
from batchq.job import Claims
from batchq.stores.redis.connect import Links
from batchq.stores.redis.link import FOR_EVER
from batchq.stores.redis.replies import Command, ErrorReply, Reply, Unreached, raise_for

#: The timeout of one BLPOP. A worker checks its queues after it.
WAIT_S = 5
#: The timeout after a lost reply, when a worker may hold claims that it does not know of.
UNSURE_WAIT_S = 1
#: A connection is considered dead if BLPOP has not returned this long after its timeout.
OVERDUE_S = 1.0
#: Errors that may affect only BLPOP, so no other call would report them.
_POP_ERRORS = ("NOPERM", "WRONGTYPE")
#: A live worker has at least this fraction of its lease left, because the master renews after each third.
FRESH = 0.5


class RedisWaiter:
    """`arm` sends BLPOP, and `take` reads the reply once the descriptor is readable."""

    def __init__(self, links: Links, keys: Sequence[str]) -> None:
        self._links = links
        self._link = links.new()
        self._keys = keys
        self._armed = False
        #: When BLPOP was sent, and when its reply is overdue.
        self._since = self._due = 0.0

    def arm(self) -> None:
        self._arm(WAIT_S)

    def _arm(self, timeout_s: float, *following: Command) -> None:
        """Send BLPOP, then `following`, which the server runs as soon as BLPOP returns."""
        now = monotonic()
        if self._armed and now < self._due:
            return
        wait_s = min(timeout_s, self._links.max_block_s, UNSURE_WAIT_S if self._links.is_unsure else WAIT_S)
        link = self._link
        if self._armed:
            # The connection is dead. Close it after opening the new one, so that selectors see a new descriptor.
            link = self._links.new()
            self._abandon()
        try:
            link.until = now + self._links.call_s
            if link.follow_failover():
                self._links.doubt()
            link.send(("BLPOP", *self._keys, f"{wait_s:.3f}"), *following)
        except Unreached as error:
            self.close()
            raise (StoreDenied if error.denied else StoreUnavailable)(str(error)) from error
        finally:
            link.until = FOR_EVER
        if link is not self._link:
            self._link.close()
            self._link = link
        self._armed, self._since, self._due = True, now, now + wait_s + OVERDUE_S

    def fileno(self) -> int:
        return self._link.fileno()

    def take(self) -> bool:
        if not self._armed:
            return False
        self._armed = False
        try:
            reply = self._read_pop()
            self._read_following()
        except (Unreached, ErrorReply):
            # The next store call reports the error.
            self._link.close()
            self._abandon()
            return False
        if isinstance(reply, ErrorReply):
            raise_for(reply, self._links.where, key=" or ".join(self._keys))
        return reply is not None

    def _read_pop(self) -> Reply:
        """Read the reply to BLPOP. Errors in `_POP_ERRORS` are returned, and others are raised."""
        try:
            return self._link.receive()
        except ErrorReply as error:
            if error.code not in _POP_ERRORS:
                raise
            return error

    def close(self) -> None:
        if self._armed:
            self._abandon()
        self._armed = False
        self._link.close()

    def _read_following(self) -> None:
        """Read the replies to the commands that followed BLPOP."""

    def _abandon(self) -> None:
        """Called when a reply is discarded."""


class RedisStandingClaim(RedisWaiter):
    """A blocking claim: BLPOP and a claim in one pipeline. If the reply is discarded, jobs may have been claimed.

    `command(worker, want, fresh_ms)` builds the claim. `read` decodes its reply, or returns None if the worker has to
    make a normal claim.
    """

    def __init__(
        self,
        links: Links,
        key: str,
        command: Callable[[str, int, int], Command],
        read: Callable[[Reply], Claims | None],
    ) -> None:
        super().__init__(links, [key])
        self._command = command
        self._read = read
        self._fresh_s = 0.0
        self._claims: Claims | None = None

    @property
    def stands(self) -> bool:
        return self._armed and monotonic() < self._due

    def arm_for(self, worker: str, want: int, lease_ms: int) -> None:
        self._fresh_s = lease_ms / 1000 * FRESH
        # Block for less than `_fresh_s`, so that a punctual reply is always accepted.
        self._arm(lease_ms / 3000, self._command(worker, want, int(lease_ms * FRESH)))

    def claims(self) -> Claims | None:
        claims, self._claims = self._claims, None
        return claims

    def _read_following(self) -> None:
        claims = self._read(self._link.receive())
        if claims is not None and claims.claims and monotonic() - self._since >= self._fresh_s:
            # This process was suspended. Its lease may have expired and another worker may have run the jobs.
            self._abandon()
            claims = None
        self._claims = claims

    def _abandon(self) -> None:
        self._links.doubt()


class EachWaiter:
    """Combines one waiter per key, because BLPOP cannot span cluster slots.

    With `takes_one`, the first notification cancels the other waits, so that other workers receive theirs.
    """

    def __init__(self, links: Links, keys: Sequence[str], *, takes_one: bool) -> None:
        self._waiters = [RedisWaiter(links, [key]) for key in keys]
        self._takes_one = takes_one
        # The selector's descriptor is readable when any registered one is.
        self._selector = selectors.DefaultSelector()
        self._seen: dict[int, int] = {}

    def arm(self) -> None:
        for index, waiter in enumerate(self._waiters):
            try:
                waiter.arm()
            except StoreUnavailable:
                self._drop(index)
                raise
            fd = waiter.fileno()
            if self._seen.get(index) != fd:
                self._drop(index)
                self._selector.register(fd, selectors.EVENT_READ, index)
                self._seen[index] = fd

    def fileno(self) -> int:
        # Both epoll and kqueue selectors have a descriptor.
        return int(self._selector.fileno())

    def take(self) -> bool:
        notified = False
        for key, _ in self._selector.select(0):
            index = key.data
            self._drop(index)
            notified |= self._waiters[index].take()
        if notified and self._takes_one:
            for index in list(self._seen):
                self._drop(index)
                self._waiters[index].close()
        return notified

    def _drop(self, index: int) -> None:
        fd = self._seen.pop(index, None)
        if fd is not None:
            self._selector.unregister(fd)

    def close(self) -> None:
        # Do not unregister: after a fork the selector is shared with the parent.
        for waiter in self._waiters:
            waiter.close()
        self._selector.close()
