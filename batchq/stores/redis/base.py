"""State and connection policy shared by the parts of the Redis store."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Protocol

from batchq.core.clock import SYSTEM
from batchq.core.policy import PREFIX
from batchq.core.store import Ingested, Limits, OutagePolicy, Store
from batchq.job import Mark, NewJob
from batchq.stores.redis.executor import Command, Executor
from batchq.stores.redis.outage import Outage
from batchq.stores.redis.scripts import Arg, Keys


class Inbox(Protocol):
    """A spool that holds jobs until they can be forwarded to this store."""

    def sweep(self) -> Ingested: ...

    def waiting(self) -> int: ...

    def fault(self) -> str: ...


class RedisBase(Store):
    """Base class of the parts that make up `RedisStore`.

    `patience_s` is how long a call retries while the server is unavailable; None means no limit. With `clock_offset`,
    which is for tests, scripts add the microseconds in `<prefix>:clock-offset` to the server's time, or to
    `<prefix>:clock-frozen` if that key exists.
    """

    def __init__(
        self,
        url: str,
        *,
        prefix: str = "bq",
        limits: Limits | None = None,
        socket_timeout_s: float = 5.0,
        patience_s: float | None = 1.0,
        clock_offset: bool = False,
    ) -> None:
        self._keys = Keys(prefix)
        self._limits = limits or Limits()
        self._redis = Executor(
            url, self._keys, socket_timeout_s=socket_timeout_s, patience_s=patience_s, clock_offset=clock_offset
        )
        self._announced: dict[str, float] = {}
        #: (queue, worker) pairs whose last acknowledgement failed but may have been executed.
        self._unsure: set[tuple[str, str]] = set()
        #: This host's fallback spool, if there is one.
        self.inbox: Inbox | None = None

    def set_outage_policy(self, policy: OutagePolicy) -> None:
        self._redis.set_outage_policy(policy)

    @property
    def is_unsure(self) -> bool:
        return self._redis.is_unsure

    @property
    def outage(self) -> Outage:
        return self._redis.outage

    @property
    def destination(self) -> str:
        return self._redis.destination

    def ping(self) -> None:
        """Raise StoreUnavailable if the server cannot be reached."""
        self._redis.run(("PING",))

    def after_fork(self) -> None:
        self._redis.after_fork()

    def close(self) -> None:
        self._redis.close()

    def _enqueue_call(
        self, queue: str, jobs: Sequence[NewJob], max_pending: int, counted: str = ""
    ) -> Callable[[Mark], Command]:
        """Return a function that builds the script call for an idempotency key."""
        argv, call = self._pack_jobs(jobs, max_pending, counted), self._redis.script_call
        if not any(job.row.startswith(PREFIX) for job in jobs):
            return lambda mark: call("enqueue", queue, [mark.call, *argv], mark.lane)
        return lambda mark: call(
            "policy/enqueue", queue, [mark.call, *argv, SYSTEM.now_us() // 1000], mark.lane, [f"{mark.lane}#duplicates"]
        )

    def _pack_jobs(self, jobs: Sequence[NewJob], max_pending: int = 0, counted: str = "") -> list[Arg]:
        """Return the arguments of the enqueue script that follow the sequence number."""
        argv: list[Arg] = [self._limits.mark_ttl_ms, self._limits.remember_ms, counted, max_pending]
        for job_id, row, priority, delay_ms, fire_ms, given, batch in jobs:
            options = b""
            if priority or delay_ms > 0 or fire_ms is not None or given or batch:
                when = b"+%d" % delay_ms if delay_ms > 0 else b"0"
                if fire_ms is not None:
                    when = b"@%d" % max(0, fire_ms)
                options = b"%d %b %d %b" % (priority, when, given, batch.encode())
            argv += (job_id, row[1:], options)
        return argv

    def _announcement(self, queue: str) -> Command | None:
        """Return the command that registers the queue, if it is due: on the first enqueue, then once a minute."""
        if time.monotonic() - self._announced.get(queue, float("-inf")) < 60:
            return None
        return ("SADD", self._keys.top("queues"), queue)
