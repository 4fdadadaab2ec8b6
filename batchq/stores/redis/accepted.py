"""Applies `enqueue_confirm` to the writes that continue accepted work, such as a workflow's next jobs.

Such a write waits for its confirmation, but goes on without it, because a failover also undoes the later writes that
rely on it. That is not true in a cluster, where those may be on another node. There, the caller must repeat the write.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

from batchq import log
from batchq.core.storage.store import NotConfirmed
from batchq.core.util.clock import monotonic
from batchq.errors import QueueUnavailable
from batchq.stores.redis.durability import PAUSE_S, PROBE_S, Confirmation, check_same_primary, queues_by_node
from batchq.stores.redis.transport.connector import Connector
from batchq.stores.redis.transport.link import Link
from batchq.stores.redis.transport.replies import Command
from batchq.stores.redis.transport.sentinel import SentinelConnector

#: The longest wait, unless it must outlast a sync or a Sentinel failover. It counts towards a running job's timeout.
MAX_WAIT_S = 1.0
#: After a wait has failed, the next one of full length comes this many times its length later. Until then, there is a
#: probe every PAUSE_S.
SKIP_FACTOR = 10
LOG_AGAIN_S = 60.0
#: Two failures that are further apart count as separate, because the server may have recovered between them.
MAX_GAP_S = 30.0


class QueueNotConfirmed(NotConfirmed, QueueUnavailable):
    """A cluster node did not confirm a write. Only the work that made this write has to wait."""

    #: For how long the node has failed to confirm.
    lasted_s = 0.0


@dataclass
class _Failure:
    problem: str
    probe_at: float
    wait_at: float
    #: When the first of the consecutive failures began.
    since: float


class AcceptedWrites:
    def __init__(self, confirmation: Confirmation, connector: Connector) -> None:
        self._confirmation = confirmation
        self._connector = connector
        needs_time = confirmation.needs_disk or isinstance(connector, SentinelConnector)
        self._max_wait_s = inf if needs_time else MAX_WAIT_S
        #: By the address of each server whose last wait failed.
        self._failures: dict[str, _Failure] = {}
        self._warn_at = 0.0

    def wait(self, link: Link, commands: Sequence[Command], *, has_written: bool) -> None:
        """Confirm the scripts that just ran. Raises QueueNotConfirmed, or AttemptFailed if they must be resent."""
        failed: dict[str, str] = {}
        failed_nodes = []
        for node, queues in queues_by_node(link, commands).items():
            if problem := self._wait_on(node, queues[0], has_written=has_written):
                failed |= dict.fromkeys(queues, problem)
                failed_nodes.append(node.where)
        if not failed:
            return
        problem = next(iter(failed.values()))
        if self._connector.is_cluster:
            self._warn(problem, "Accepted work that writes to this node waits until its writes are confirmed.")
            error = QueueNotConfirmed(problem)
            error.queues = frozenset(failed)
            error.lasted_s = monotonic() - max(self._failures[where].since for where in failed_nodes)
            raise error
        check_same_primary(link)
        self._warn(problem, "Accepted work goes on, but a failover or a restart could undo it.")

    def _wait_on(self, node: Link, queue: str, *, has_written: bool) -> str:
        """Return why the write is not confirmed, or an empty string if it is."""
        wanted = self._confirmation.replicas
        known = self._confirmation.known_replicas(node.until)
        replicas = wanted if known is None else known.replicating
        problem = ""
        if replicas or self._confirmation.needs_disk:
            problem = self._wait_unless_paused(node, queue, replicas, has_written=has_written)
        if replicas < wanted:
            return f"A replica is missing: the sentinels at {node.where} see {replicas} of {wanted} replicas at work"
        return problem

    def _wait_unless_paused(self, node: Link, queue: str, replicas: int, *, has_written: bool) -> str:
        began = monotonic()
        last = self._failures.get(node.where) or _Failure("", began, began, began)
        if began < last.probe_at:
            return last.problem
        if began > last.probe_at + MAX_GAP_S:
            last.since = began
        # A sync can take longer than a probe, and in a cluster the work stands still until a wait succeeds.
        can_probe = not (self._confirmation.needs_disk and self._connector.is_cluster)
        is_probe = can_probe and began < last.wait_at
        limit_s = PROBE_S if is_probe else self._max_wait_s
        problem = self._confirmation.wait_on(node, queue, replicas, has_written=has_written, limit_s=limit_s)
        now = monotonic()
        if not problem:
            self._failures.pop(node.where, None)
        elif is_probe:
            last.probe_at = now + PAUSE_S
        else:
            wait_at = now + SKIP_FACTOR * (now - began)
            self._failures[node.where] = _Failure(problem, now + PAUSE_S, wait_at, last.since)
        return problem

    def _warn(self, problem: str, why: str) -> None:
        if monotonic() >= self._warn_at:
            self._warn_at = monotonic() + LOG_AGAIN_S
            log.event("warning", "not_confirmed", error=problem, why=why)
