"""A master and its workers. They use the real session, runner and recovery, but take one step at a time."""

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any

from batchq import StoreError
from batchq.core.store import OutagePolicy
from batchq.job import Released
from batchq.master.application import describe
from batchq.stores import factory
from batchq.stores.maintenance import sweep
from batchq.stores.recovery import LEASE_EXPIRED, Death, LeaseWatch, RecoverySettings, reap
from batchq.system.scoreboard import HandlerCall
from batchq.worker.runner import Runner
from batchq.worker.session import WorkerSession
from tests.guarantees.simulation.store import StoreFaults
from tests.guarantees.simulation.world import Part

LEASE_MS = 30_000
#: High enough that no job dies as poison.
MAX_DEATHS = 100


@dataclass(eq=False)
class Worker:
    session: WorkerSession
    #: The outcome of the handler that is still running, as far as the other processes can tell.
    outcome: Any = None
    #: The run whose outcome the store does not have yet.
    run: Any = None


class Pool(Part):
    is_essential = True
    must_happen = ("worker crashes", "host disappears", "lease expires", "claim released")

    def draw_settings(self, settings):
        settings.update(max_crashes=MAX_DEATHS, max_lost=MAX_DEATHS, release="simulation")

    def start(self):
        world = self.world
        self._faults = world.part(StoreFaults)
        self.app = world.open_app()
        self.store = self.open_store(OutagePolicy(retry=False, log=False))
        # A worker retries without a limit. Here it gives up during an outage, and continues in a later step.
        self._worker_store = self.open_store(OutagePolicy(retry_until=lambda: self._faults.is_down, log=False))
        terms = partial(describe(self.app).terms, default_attempts=self.app.settings.max_attempts)
        self._recovery = RecoverySettings(terms, MAX_DEATHS, MAX_DEATHS, bool(self.app.dead_hooks))
        self._ids, self._leases = count(), LeaseWatch(LEASE_MS)
        self._crashed = []
        #: When the master last did all its work.
        self.swept_ms = 0
        self.workers = [self._new_worker() for _ in range(self.rng.randint(1, 4))]

    def open_store(self, policy):
        store = factory.open_store(self.app.settings.store_url, self.app.settings)
        self.world.exits.callback(store.close)
        store.set_outage_policy(policy)
        return store

    def _new_worker(self):
        runner = Runner(self.app.registry, self.app.settings, closes_connections=False)
        self.world.exits.callback(runner.close)
        session = WorkerSession(
            self._worker_store,
            runner,
            self.world.queues,
            LEASE_MS,
            lambda: f"w{next(self._ids)}",
            self.app.dead_hooks,
            # A handler's store call ends during an outage only if its worker stops.
            is_stopping=lambda: self._faults.is_down,
        )
        return Worker(session)

    def actions(self):
        return {self.work: 40, self.pass_time: 12, self.kill_worker: 1.5, self.release_claim: 0.5}

    # -- workers

    def work(self, worker=None):
        """Finish the worker's job, or start one. Return whether it did either."""
        worker = worker or self.rng.choice(self.workers)
        if self._faults.is_down:
            return False
        with suppress(StoreError):
            if worker.outcome is not None:
                self._finish(worker)
                return True
            self._record(worker)
            queues = self.rng.sample(self.world.queues, len(self.world.queues))
            return worker.run is None and any(self._start(worker, queue) for queue in queues)
        return False

    def _claim(self, worker, queue):
        session = worker.session
        for _ in range(3):
            if claims := session.receive(queue, reply := session.exchange(queue, 1)):
                return claims
            if reply.word == "ok":
                if queue not in session.suspended:
                    self.world.tell("on_idle", queue)
                break
        return ()

    def _start(self, worker, queue):
        session = worker.session
        while claims := self._claim(worker, queue):
            jobs, outcomes = session.runner.prepare_all(claims)
            session.outcomes.extend(outcomes)
            self.world.started = None
            for job in session.admit(queue, jobs):
                worker.outcome = session.runner.call(job)
                worker.run = self.world.started
            if worker.run is None:
                # A queue's limit also applies to callbacks, which are no calls.
                is_call = jobs and any(jobs[0].handler == handler.name for handler in self.world.handlers)
                is_refused = is_call and jobs[0].gates and worker.outcome is None
                self.world.tell("on_unstarted_claim", queue, self.world.calls[jobs[0].args[0]] if is_refused else None)
            if worker.outcome is not None:
                return True
            session.record()
        return False

    def _finish(self, worker):
        if worker.run is not None:
            self._end(worker.run, worker.run.behavior.kind)
        worker.session.outcomes.append(worker.outcome)
        worker.outcome = None
        self._record(worker)

    def _end(self, run, how):
        run.ended_ms = run.call.changed_ms = self.world.now_ms
        self.world.log("end", run.call)
        self.world.tell("on_end", run, how)

    def _record(self, worker):
        session = worker.session
        if not session.id or session._unregistered:
            session.register()
        session._resume(force=True)
        session.record()
        session.release_strays()
        session.run_dead_calls()
        if worker.run is not None and not session.unrecorded:
            run, worker.run = worker.run, None
            run.recorded_ms = run.call.changed_ms = self.world.now_ms
            self.world.tell("on_recorded", run)

    def release_claim(self):
        """Claim a job and release it unstarted, as a worker does with its prefetched jobs."""
        worker, queue = self.rng.choice(self.workers), self.rng.choice(self.world.queues)
        if worker.outcome is None and not self._faults.is_down:
            with suppress(StoreError):
                self._record(worker)
                for claim in self._claim(worker, queue):
                    self.world.log("claim released")
                    self.world.tell("on_fault")
                    worker.session.acknowledge(queue, [Released(claim)])

    def kill_worker(self):
        if not (busy := [worker for worker in self.workers if worker.outcome is not None and worker.run is not None]):
            return
        worker = self.rng.choice(busy)
        self.workers[self.workers.index(worker)] = self._new_worker()
        if self.world.chance(0.6):
            self.world.log("worker crashes", worker.run.call)
            self._crashed.append(worker)
            self._end(worker.run, "crash")
        else:
            self.world.log("host disappears", worker.run.call)
            self._end(worker.run, "lost")
        self.world.tell("on_fault")

    # -- the master

    def pass_time(self):
        ms = self.rng.choice((10, 100, 300, 1000, 1000, 2000, 5000, 12_000))
        self._faults.before_time_passes(ms)
        self.world.advance(ms)
        # The master may be busy, or may not have noticed the end of an outage.
        if self.world.chance(0.8):
            self.tick()

    def tick(self):
        if self._faults.is_down:
            return
        now_ms, has_failed = self.world.now_ms, False
        for part in self.world.parts:
            try:
                part.on_tick()
            except StoreError:
                has_failed = True
        if not has_failed:
            self.swept_ms = now_ms
            self.world.tell("after_tick")

    def on_tick(self):
        queues = self.world.queues
        while self._crashed:
            self._reap(self._crashed[0])
            del self._crashed[0]
        alive = [worker.session.id for worker in self.workers if worker.session.id]
        for queue, beat in zip(queues, self.store.heartbeat(queues, alive, LEASE_MS), strict=True):
            if beat.has_expired_lease:
                for worker, end in self._leases.expired(queue, self.store.leases(queue), self.world.now_ms / 1000):
                    self.world.log("lease expires", worker)
                    reap(self.store, queue, worker, LEASE_EXPIRED, self._recovery, expected_ms=end)
            while sweep(self.store, queue, on_dead=self._recovery.on_dead).has_more:
                pass

    def _reap(self, worker):
        claim = worker.outcome.claim
        worker.run.call.changed_ms = self.world.now_ms
        call = HandlerCall(1, True, claim.token, 0, 0, claim.queue, claim.id, worker.run.call.handler.name)
        for queue in self.world.queues:
            reap(self.store, queue, worker.session.id, Death("crashed", "killed"), self._recovery, runs=[call])

    # -- the end

    def recover(self):
        self.tick()
        # A list, because every worker must take its step.
        while any([self.work(worker) for worker in self.workers]):  # noqa: C419
            pass

    def has_work(self):
        counts = (self.world.operator.store.stats(queue).counts for queue in self.world.queues)
        return any(one["pending"] or one["delayed"] or one["active"] for one in counts)
