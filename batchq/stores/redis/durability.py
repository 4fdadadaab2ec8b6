"""Implements `enqueue_confirm`: waits until enqueued jobs are on replicas or in the append-only file."""

from __future__ import annotations

from collections.abc import Sequence

from batchq.core.clock import monotonic
from batchq.errors import ConfigError, StoreUnavailable
from batchq.job import random_name
from batchq.stores.redis.connector import DISCOVERY_TIMEOUT_S, Connector
from batchq.stores.redis.link import Link
from batchq.stores.redis.replies import Command, ErrorReply, Unreached
from batchq.stores.redis.scripts import Keys
from batchq.stores.redis.sentinel import POLL_BACKOFF_S, POLL_INTERVAL_S, SentinelConnector

#: After a failed confirmation, a producer with a fallback spool does not wait again for this long.
PAUSE_S = 2.0
_KEY_TTL_MS = 1000


class NotConfirmed(StoreUnavailable):
    """The server stored the jobs, but could still lose them in a failover or restart."""

    maybe = True
    queues: frozenset[str] = frozenset()


class Confirmation:
    """Sends WAIT or WAITAOF after an enqueue. `mode` is a value of `enqueue_confirm` other than `reply`."""

    def __init__(self, mode: str, keys: Keys, connector: Connector) -> None:
        self._aof = mode.startswith("aof")
        self._replicas = int(mode.partition(":")[2] or 0)
        self._keys = keys
        self._connector = connector
        self._live_replicas = 0
        self._count_at = 0.0
        self._lane = random_name()
        self._is_supported = False
        #: By queue: when the pause after a failure ends, and the error message.
        self._failures: dict[str, tuple[float, str]] = {}

    def check_support(self, link: Link) -> None:
        """Raise ConfigError if the server rejects the command. Called before a write, so that nothing is stored."""
        if self._is_supported:
            return
        errors = [reply for reply in link.ask(self._commands(0, 1)) if isinstance(reply, ErrorReply)]
        if not errors:
            self._is_supported = True
        elif problem := self._misconfiguration(errors[0], link.where):
            raise ConfigError(problem)

    def wait(self, link: Link, commands: Sequence[Command], *, fail_fast: bool = False) -> None:
        """Confirm the scripts that just ran on `link`. Raises NotConfirmed, or Unreached if they must be resent."""
        nodes: dict[Link, list[str]] = {}
        for key in {str(command[3]) for command in commands if command[0] == "EVALSHA"}:
            # A key's hash tag is the name of its queue.
            nodes.setdefault(link.written_to(key), []).append(key.partition("{")[2].partition("}")[0])
        failed: dict[str, str] = {}
        for node, queues in nodes.items():
            paused_until, problem = self._failures.get(queues[0], (0.0, ""))
            if not fail_fast or monotonic() >= paused_until:
                try:
                    problem = self._wait_on(node, queues[0])
                except Unreached as error:
                    error.sent = True
                    raise
                self._failures |= dict.fromkeys(queues, (monotonic() + PAUSE_S if problem else 0.0, problem))
            if problem:
                failed |= dict.fromkeys(queues, problem)
        if failed:
            unconfirmed = NotConfirmed(next(iter(failed.values())))
            unconfirmed.queues = frozenset(failed)
            raise unconfirmed

    def _wait_on(self, node: Link, queue: str) -> str:
        """Return why the server did not confirm, or an empty string if it did."""
        if not node.is_open:
            # A new connection could lead to a server that never saw the write.
            raise Unreached(f"redis at {node.where}: the connection closed before the enqueue was confirmed")
        required = self._required_replicas(node.until)
        # The other half is for the reply, and for a resend after a failover. A timeout of 0 would mean no limit.
        timeout_ms = max(1, int(min(node.until - monotonic(), self._connector.socket_timeout_s) * 1000 / 2))
        # WAIT covers the log up to this connection's last write, and a deduplicated enqueue writes nothing.
        write = ("SET", self._keys.of(queue, "mark", self._lane), 0, "PX", _KEY_TTL_MS)
        replies = node.ask([write, *self._commands(required, timeout_ms)])
        for reply in replies:
            if isinstance(reply, ErrorReply):
                text = f"redis at {node.where} did not confirm the enqueue: {reply}"
                if reply.code in ("READONLY", "MOVED", "ASK", "UNBLOCKED"):
                    node.close()
                    raise Unreached(text)
                return self._misconfiguration(reply, node.where) or text
        synced, replicas = replies[-1] if self._aof else (True, replies[-1])
        if synced and replicas >= required:
            return ""
        if node.follow_failover():
            raise Unreached(f"redis at {node.where}: the primary changed before the enqueue was confirmed")
        reason = (
            f"{replicas} of {required} replicas acknowledged it. Check the replicas"
            if synced
            else "the append-only file was not synced. Set appendfsync always"
        )
        return (
            f"Redis at {node.where} did not confirm the enqueue within {timeout_ms} ms: {reason}, "
            "or raise enqueue_timeout"
        )

    def _required_replicas(self, deadline: float) -> int:
        """Under Sentinel, require every live replica.

        In a planned failover, the replicas that were not promoted keep acknowledging the old primary's writes.
        """
        now = monotonic()
        if self._replicas and isinstance(self._connector, SentinelConnector) and now >= self._count_at:
            live = self._connector.live_replicas(now + min(DISCOVERY_TIMEOUT_S, (deadline - now) / 2))
            if live is not None:
                self._live_replicas = live
            self._count_at = monotonic() + (POLL_BACKOFF_S if live is None else POLL_INTERVAL_S)
        return max(self._replicas, self._live_replicas)

    def _commands(self, replicas: int, timeout_ms: int) -> list[Command]:
        if not self._aof:
            return [("WAIT", replicas, timeout_ms)]
        if not self._replicas:
            return [("WAITAOF", 1, 0, timeout_ms)]
        # A replica that reads a write and the request to acknowledge it together answers before it syncs, and
        # answers again only a second later. WAIT makes the second request arrive after the sync.
        half_ms = max(1, timeout_ms // 2)
        return [("WAIT", replicas, half_ms), ("WAITAOF", 1, replicas, half_ms)]

    def _misconfiguration(self, reply: ErrorReply, where: str) -> str:
        name = "WAITAOF" if self._aof and "'wait'" not in str(reply).lower() else "WAIT"
        if reply.code == "NOPERM":
            advice = f"Give the Redis user the +{name.lower()} permission."
        elif "unknown command" in str(reply):
            advice = "It requires Redis 7.2 or newer, or Valkey." if self._aof else "Enable the command on the server."
        elif "appendonly" in str(reply):
            advice = "Set appendonly yes on the server."
        else:
            return ""
        return f"enqueue_confirm needs {name}, which Redis at {where} rejects. {advice}"
