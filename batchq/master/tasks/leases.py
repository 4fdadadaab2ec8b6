"""The tasks that renew the leases of this pool's workers, and recover the jobs of dead workers."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from math import inf

from batchq import log
from batchq.core.formats.states import ResultCode
from batchq.core.util.clock import monotonic
from batchq.errors import InternalError, QueueUnavailable, StoreCorrupt, StoreError, StoreVersion
from batchq.job import Heartbeat
from batchq.master.child import Child, DeadWorker, is_stopped, run_keys
from batchq.master.pool import Pool
from batchq.master.tasks.base import MAX_PROBE_S, Access, Sliced, Task
from batchq.stores.recovery import LEASE_EXPIRED, LeaseWatch, RecoverySettings, reap
from batchq.system import scoreboard

#: How often queues are polled between renewals.
POLL_S = 1.0
#: One round trip renews at most this many queues, and at most this many leases unless a single queue has more.
MAX_QUEUES, MAX_LEASES = 100, 2000
#: The shortest and the longest wait before a worker that could not be reaped is tried again.
MIN_RETRY_S, MAX_RETRY_S = 0.05, 60.0


class Renewals(Task):
    """Renews every lease three times per lease period, and is never sliced.

    The loop runs this before each other task, and the store calls `renew_if_due` before each of their round trips.

    `listeners` get each queue's heartbeat, which tells them whether the queue needs attention. Between renewals, the
    queues of running jobs are polled for cancellation requests, and the `unwatched` queues for work.
    """

    def __init__(
        self,
        access: Access,
        pool: Pool,
        queues: Sequence[str],
        lease_ms: int,
        listeners: Sequence[Callable[[str, Heartbeat], None]],
        unwatched: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self._access = access
        self._pool = pool
        self._queues = queues
        self._lease_ms = lease_ms
        self._listeners = listeners
        self._unwatched = unwatched
        self._renew_at = 0.0
        self._poll_at = 0.0
        self._is_renewing = False
        #: These are renewed one by one, so that they do not fail the others' round trip.
        self._failed: set[str] = set()
        access.on_recovery.append(self._renew)

    def due_at(self) -> float:
        return min(self._renew_at, self._poll_at) if self._busy() or self._unwatched() else self._renew_at

    def _busy(self) -> list[Child]:
        return self._pool.in_state(scoreboard.BUSY, scoreboard.STOPPING)

    def run(self) -> None:
        now = monotonic()
        if now >= self._renew_at:
            self.renew_all()
        elif now >= self._poll_at and (self._busy() or self._unwatched()):
            self._poll_at = now + POLL_S
            running = {run.queue for child in self._busy() for run in child.intact_runs()}
            self._renew(sorted(running.union(self._unwatched())))

    def renew_if_due(self) -> None:
        """Renew in the middle of another task's work."""
        if monotonic() >= self._renew_at and not self._is_renewing:
            error = self._access.error
            self.renew_all()
            self._access.error = error

    def renew_all(self, extra_ms: int = 0) -> None:
        now = monotonic()
        self._renew_at, self._poll_at = now + self._lease_ms / 3000, now + POLL_S
        self._renew(self._queues, extra_ms)

    def _renew(self, queues: Collection[str], extra_ms: int = 0) -> None:
        self._is_renewing = True
        try:
            self._renew_in_chunks(queues, extra_ms)
        finally:
            self._is_renewing = False

    def _renewable(self) -> dict[str, Child]:
        """Return the workers by id. A suspended one is left out, so it is reaped when its lease expires."""
        registered = (child for child in self._pool if child.slot.worker)
        return {child.slot.worker: child for child in registered if not is_stopped(child.pid)}

    def _renew_in_chunks(self, queues: Collection[str], extra_ms: int) -> None:
        children = self._renewable()
        renew = partial(self._renew_together, children, self._lease_ms + extra_ms)
        available = [queue for queue in queues if self._access.is_available(queue)]
        healthy = [queue for queue in available if queue not in self._failed]
        singles = [queue for queue in available if queue in self._failed]
        size = max(1, min(MAX_QUEUES, MAX_LEASES // max(1, len(children))))
        for start in range(0, len(healthy), size):
            chunk = healthy[start : start + size]
            if len(chunk) == 1 or not self._access.attempt(partial(_unless_a_queue_fails, renew, chunk)):
                singles += chunk
        for queue in singles:
            self._failed.discard(queue)
            if not self._access.attempt(partial(renew, [queue]), queue) and not self._access.is_store_down:
                self._failed.add(queue)

    def _renew_together(self, children: Mapping[str, Child], lease_ms: int, queues: Sequence[str]) -> bool:
        beats = self._access.store.heartbeat(queues, list(children), lease_ms)
        for queue, beat in zip(queues, beats, strict=True):
            for worker, code in zip(children, beat.renewal.codes, strict=True):
                if code is ResultCode.SEALED:
                    log.event("warning", "lease_lost", queue=queue, worker=worker)
            for worker, job_id, token in beat.renewal.to_cancel:
                _cancel(children[worker], queue, job_id, token)
            for listener in self._listeners:
                listener(queue, beat)
        return True


def _unless_a_queue_fails(renew: Callable[[Sequence[str]], bool], queues: Sequence[str]) -> bool:
    try:
        return renew(queues)
    except QueueUnavailable, StoreCorrupt, StoreVersion, InternalError:
        return False


def _cancel(child: Child, queue: str, job_id: str, token: int) -> None:
    for entry, run in child.slot.in_progress():
        # One job of a batch cannot be interrupted. The store cancels it when its outcome arrives.
        is_match = (run.queue, run.id, run.token) == (queue, job_id, token) and not run.whole
        if is_match and run.number not in child.interrupted_at:
            log.event("info", "cancelling", worker=child.slot.worker, **run_keys([run]))
            child.interrupt(entry, run, scoreboard.CANCEL)


class ExpiredLeases(Sliced):
    """Reaps the workers of any pool whose leases have expired."""

    def __init__(self, access: Access, policy: RecoverySettings, lease_ms: int) -> None:
        super().__init__(inf)
        self._access = access
        self._policy = policy
        self._watch = LeaseWatch(lease_ms)
        self._queues: set[str] = set()

    def on_heartbeat(self, queue: str, beat: Heartbeat) -> None:
        if beat.has_expired_lease:
            self._queues.add(queue)
            self.start_in(0)
        else:
            self._watch.forget(queue)

    def slices(self) -> Iterator[None]:
        store, attempt = self._access.store, self._access.attempt
        while self._queues:
            self._queues.remove(queue := min(self._queues))
            leases = attempt(partial(store.leases, queue), queue)
            yield
            if not leases:
                continue
            for worker, end in self._watch.expired(queue, leases, monotonic()):
                attempt(partial(reap, store, queue, worker, LEASE_EXPIRED, self._policy, expected_ms=end), queue)
                yield


class Reaper(Sliced):
    """Recovers the jobs of this pool's dead workers, without waiting for their leases to expire."""

    def __init__(self, access: Access, pool: Pool, queues: Sequence[str], policy: RecoverySettings) -> None:
        super().__init__(inf)
        self._access = access
        self._pool = pool
        self._queues = queues
        self._policy = policy
        access.on_recovery.append(lambda queues: self.start_in(0))

    def finish(self, seconds: float) -> None:
        """Try every dead worker once more, for at most this long."""
        self._pass = None
        for dead in self._pool.unreaped:
            dead.retry_at = 0.0
        self.start_in(0)
        self.run(seconds)

    def slices(self) -> Iterator[None]:
        for dead in sorted(self._pool.unreaped, key=lambda dead: not dead.may_hold_jobs):
            if dead.retry_at <= monotonic():
                yield from self._reap(dead)
            if dead.retry_at > monotonic():
                self.start_in(dead.retry_at - monotonic())

    def _reap(self, dead: DeadWorker) -> Iterator[None]:
        access, error = self._access, None
        queues = set(self._queues)
        if dead.death.cause == "lost":
            # The killed master may have served other queues. If that fails, their own pools reap the worker.
            queues.update(access.attempt(access.store.queues) or ())
        started = {run.queue for run in dead.runs}
        for queue in sorted(queues - dead.reaped_on, key=lambda queue: (queue not in started, queue)):
            if self._pool.has_resumed(dead.worker):
                dead.reaped_on.update(self._queues)
                break
            call = partial(
                reap,
                access.store,
                queue,
                dead.worker,
                dead.death,
                self._policy,
                runs=dead.runs,
                timed_out=dead.timed_out,
            )
            if access.attempt(call, queue) is not None:
                dead.reaped_on.add(queue)
            elif queue in self._queues:
                error = error or access.error
            yield
        dead.was_tried = True
        if dead.reaped_on.issuperset(self._queues) and not access.is_store_down:
            self._pool.unreaped.remove(dead)
        elif error is not None:
            dead.failures += 1
            dead.retry_at = monotonic() + min(MAX_RETRY_S, MIN_RETRY_S * 2.0 ** min(dead.failures, 20))
            exc = None if isinstance(error, StoreError) else error
            log.event("error", "reap_failed", worker=dead.worker, tries=dead.failures, error=str(error), exc=exc)
        else:
            self.start_in(MAX_PROBE_S)
