"""Retries calls after connection failures. This is the only retry policy for Redis; it never retries a job."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from time import sleep
from typing import NoReturn

import tenacity

from batchq.core.clock import monotonic
from batchq.errors import StoreDenied, StoreUnavailable
from batchq.stores.redis.connector import Connector
from batchq.stores.redis.link import FOR_EVER, Link
from batchq.stores.redis.outage import Outage
from batchq.stores.redis.pool import Pool
from batchq.stores.redis.replies import ErrorReply, Reply, Unreached, raise_for
from batchq.stores.redis.sentinel import SentinelConnector
from batchq.stores.redis.topology import ClusterConnector
from batchq.stores.redis.url import parse

#: The timeout of a caller that makes a single attempt, such as the master.
BRISK_S = 2.0
#: During an outage, a caller that fails fast sends PING at this interval, starting with this timeout.
PROBE_EVERY_S = 1.0
PROBE_WAIT_S = 0.25
#: How long after a lost reply a delayed copy of the call is assumed to be able to arrive.
LATE_S = 60.0
PAUSES = tenacity.wait_random_exponential(multiplier=0.02, max=2.0)


def connector_for(url: str, *, socket_timeout_s: float) -> Connector:
    """Return the connector for a URL, without connecting. Raises ConfigError."""
    parsed = parse(url)
    kind = {"": Connector, "sentinel": SentinelConnector, "cluster": ClusterConnector}[parsed.topology]
    return kind(parsed, socket_timeout_s=socket_timeout_s)


class Links:
    """Runs each call on a pooled link, within a deadline, and tracks outages."""

    def __init__(self, connector: Connector, *, patience_s: float | None) -> None:
        self._connector = connector
        self._pool = Pool(connector.link)
        self.max_block_s = connector.max_block_s
        #: How long a call retries. None means no limit, and 0 a single attempt.
        self.patience_s = patience_s
        #: Polled during retries; True ends them.
        self.give_up: Callable[[], bool] = lambda: False
        #: During an outage, calls fail at once except for a periodic probe.
        self.fails_fast = False
        self.outage = Outage(connector.where)
        self._last = Unreached(f"redis at {connector.where}: no answer in time")
        self._probe_at = 0.0
        self._probe_s = PROBE_WAIT_S
        self._unsure_until = 0.0

    @property
    def where(self) -> str:
        return self._connector.where

    @property
    def is_unsure(self) -> bool:
        """Whether a reply was lost recently, so that the server may have state this process does not know of."""
        return monotonic() < self._unsure_until

    def doubt(self) -> None:
        """Record that a reply was lost."""
        self._unsure_until = monotonic() + LATE_S

    @property
    def call_s(self) -> float:
        """The timeout of a call, or of one attempt if retries are unlimited."""
        if self.patience_s is None:
            return self._connector.socket_timeout_s
        return self.patience_s or min(BRISK_S, self._connector.socket_timeout_s)

    def new(self) -> Link:
        """Return a dedicated link outside the pool."""
        return self._connector.link()

    def forget(self) -> None:
        """Close all idle connections."""
        self._pool.close()
        self._connector.close()

    def renew_after_fork(self) -> None:
        self.outage.renew_after_fork()
        # Replaced in one assignment, so that no thread can take a link with the parent's idempotency keys.
        inherited, self._pool = self._pool, Pool(self._connector.link)
        inherited.close()
        self._connector.close()

    def lend(self) -> Link | None:
        """Borrow an open link for a pipelined call, until `take_back`. Return None if none is ready."""
        pool = self._pool
        if pool.pid != os.getpid() or self.outage.since is not None or (link := pool.detach()) is None:
            return None
        self.begin_call(link)
        if link.follow_failover():
            self.doubt()
        if link.is_open:
            return link
        self.take_back(link, broken=False)
        return None

    def begin_call(self, link: Link) -> None:
        """Start the link's deadline."""
        link.until = FOR_EVER if self.patience_s is None else monotonic() + self.call_s

    def take_back(self, link: Link, *, broken: bool) -> None:
        """Return a borrowed link. `broken` means that its last call may still reach the server."""
        if broken:
            link.new_lane()
        self._pool.attach(link)

    def run(self, exchange: Callable[[Link, bool], list[Reply]], *, writes: bool = True) -> list[Reply]:
        """Call `exchange(link, again)` until it succeeds or time runs out. `again` is True on retries.

        Raises StoreUnavailable or StoreDenied.
        """
        # uWSGI forks without running Python's fork hooks, so compare the pid on every call.
        if self._pool.pid != os.getpid():
            self.renew_after_fork()
        link = self._pool.take()
        if link is None:
            link = self._wait_for_link()
        else:
            self.begin_call(link)
        try:
            probed = self.fails_fast and self.outage.since is not None
            if probed:
                self._probe(link)
            if link.follow_failover():
                self.doubt()
            was_open = link.is_open
            # The first attempt bypasses tenacity, which is slow to set up.
            try:
                replies = exchange(link, False)
            except Unreached as error:
                replies = self._retry(link, exchange, error, stale=was_open and not probed, once=probed)
            if self.outage.since is not None and (writes or not self.outage.refused):
                self.outage.end()
            return replies
        except BaseException:
            link.new_lane()
            raise
        finally:
            self._pool.release(link)

    def _wait_for_link(self) -> Link:
        """Wait for a busy pool. The wait counts towards the deadline only during an outage: a burst is not one."""
        deadline = FOR_EVER if self.patience_s is None else monotonic() + self.call_s

        def expired() -> bool:
            return self.outage.since is not None and (self.fails_fast or self.give_up() or monotonic() >= deadline)

        link = self._pool.wait(expired)
        if link is None:
            self._raise(self._last, False)
        self.begin_call(link)
        if self.outage.since is not None:
            link.until = deadline
        return link

    def _retry(
        self,
        link: Link,
        exchange: Callable[[Link, bool], list[Reply]],
        error: Unreached,
        *,
        stale: bool,
        once: bool,
    ) -> list[Reply]:
        """Retry after `error`. A `stale` connection may just have been closed while idle, and is reopened at once."""
        maybe = False
        # A late attempt may time out only for lack of time. The earlier error is then the more useful one.
        half = (monotonic() + link.until) / 2

        def note(error: Unreached) -> None:
            nonlocal maybe
            if error.sent:
                maybe = True
                self.doubt()

        def again(link: Link) -> list[Reply]:
            nonlocal error
            began = monotonic()
            try:
                return exchange(link, True)
            except Unreached as another:
                note(another)
                if began < half or not another.timed_out:
                    error = another
                raise error  # noqa: B904 - keeps its original cause

        note(error)
        if stale and monotonic() < link.until:
            with contextlib.suppress(Unreached):
                return again(link)
        hopeless = error.denied and self.patience_s is not None
        if once or hopeless or self.patience_s == 0 or monotonic() >= link.until:
            self._give_up(error, maybe)
        unlimited = self.patience_s is None
        policy = tenacity.Retrying(
            retry=tenacity.retry_if_exception_type(Unreached),
            wait=PAUSES,
            stop=lambda state: self.give_up() or monotonic() + state.upcoming_sleep >= link.until,
            before_sleep=(lambda state: self.outage.begin(_error_of(state))) if unlimited else None,
            sleep=self._sleep,
            reraise=True,
        )
        try:
            return policy(again, link)
        except Unreached:
            self._give_up(error, maybe)

    def _probe(self, link: Link) -> None:
        """Raise StoreUnavailable unless a probe is due and the server answers it."""
        if monotonic() < self._probe_at:
            self._raise(self._last, False)
        self._probe_at = monotonic() + PROBE_EVERY_S
        until, link.until = link.until, monotonic() + self._probe_s
        try:
            [pong] = link.ask([("PING",)])
            if isinstance(pong, ErrorReply) and pong.code != "NOPERM":
                raise_for(pong, self.where)
        except Unreached as error:
            # A slow link needs a longer probe. Starting over keeps most probes of a hung server short.
            self._probe_s = min(2 * self._probe_s, self.call_s) if self._probe_s < self.call_s else PROBE_WAIT_S
            self._give_up(error, False)
        self._probe_s = PROBE_WAIT_S
        link.until = until

    def _sleep(self, seconds: float) -> None:
        """Sleep in short slices, so that a stop request is noticed."""
        until = monotonic() + seconds
        while not self.give_up() and (left := until - monotonic()) > 0:
            sleep(min(left, 0.1))

    def _give_up(self, error: Unreached, maybe: bool) -> NoReturn:
        self._last = error
        if not error.denied or self.outage.since is not None:
            self.outage.begin(error)
        self.outage.refused = error.refused
        self._probe_at = monotonic() + PROBE_EVERY_S
        self._raise(error, maybe)

    def _raise(self, error: Unreached, maybe: bool) -> NoReturn:
        failure = StoreDenied(str(error)) if error.denied else StoreUnavailable(f"{error}; {error.way_out}")
        failure.maybe = maybe
        raise failure from error


def _error_of(state: tenacity.RetryCallState) -> BaseException:
    error = state.outcome.exception() if state.outcome else None
    return error or Unreached("")
