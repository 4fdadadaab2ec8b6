"""The workers. They use the real session, runner and scoreboard, but take one step at a time.

Promise: a worker keeps its job while it lives, loses it when it dies, and changes nothing after it has lost it.
In some seeds, one queue has dedicated workers, and reloads change which one.
"""

from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from typing import Any

from batchq import StoreError
from batchq.core.settings.dedicated import divide
from batchq.core.settings.setting_types import DedicatedQueue
from batchq.core.storage.store import OutagePolicy
from batchq.core.util import clock
from batchq.job import Claim, Released
from batchq.master.child import Child
from batchq.system import scoreboard
from batchq.worker.runner import Runner
from batchq.worker.session import WorkerSession
from tests.guarantees.simulation.master import MAX_WORKERS, RETRY_MS, Master
from tests.guarantees.simulation.master_loop import LEASE_MS
from tests.guarantees.simulation.operators import Operators
from tests.guarantees.simulation.store import StoreFaults
from tests.guarantees.simulation.world import Part


@dataclass(eq=False)
class Worker:
    session: WorkerSession
    child: Child
    #: The queues that its group had at the fork.
    queues: list[str]
    #: The latest job that it has started.
    claim: Claim | None = None
    #: The outcome of the handler that is still running, as far as the other processes can tell.
    outcome: Any = None
    #: The run whose outcome the store does not have yet.
    run: Any = None
    #: The id under which it may have lost its lease.
    doubtful_id: str = ""

    @property
    def is_running(self):
        return self.outcome is not None and self.run is not None


class Pool(Part):
    is_essential = True
    must_happen = ("claim released", "dedicated workers")

    def start(self):
        self._faults, self._master = self.world.part(StoreFaults), self.world.part(Master)
        # A worker retries without a limit. Here it gives up during an outage, and continues in a later step.
        self._store = self._master.open_store(OutagePolicy(retry_until=lambda: self._faults.is_down, log=False))
        self._ids = count()
        self._crashed = []
        #: The worker that called the latest handler.
        self._starting = None
        #: Each suspension takes a minute of the simulated time.
        self._suspensions_left = 2
        size = self.rng.randint(1, MAX_WORKERS)
        self._has_table = size > 1 and self.world.chance(0.6, "dedicated workers")
        self._groups = self._draw_groups()
        self.workers = [self._new_worker(place) for place in range(size)]

    def _draw_groups(self):
        """Return the queues of each group."""
        settings, queues = self._master.app.settings, self.world.queues
        if self._has_table:
            entries = [DedicatedQueue(queue) for queue in queues if self.world.chance(0.6)]
            self.world.log("dedicated workers", " ".join(map(str, entries)))
            settings = replace(settings, dedicated=tuple(entries))
        return [list(dict(group.queues)) for group in divide(settings, queues).values()]

    def change_table(self):
        """Reload with another table. Each worker keeps its queues until it has finished its job."""
        if self._has_table:
            self._groups = self._draw_groups()
            self._master.reload()

    def _queues_at(self, place):
        return self._groups[place % len(self._groups)]

    def _replace(self, worker):
        place = self.workers.index(worker)
        self.workers[place] = self._new_worker(place)
        return self.workers[place]

    def _replace_if_old(self, worker):
        """Let an idle worker leave if a reload has changed its group. Return the worker that has its place."""
        if worker.session.unrecorded or worker.queues == self._queues_at(self.workers.index(worker)):
            return worker
        self.world.log("old worker leaves", worker.session.id)
        self._master.collect(worker.child, code=0)
        successor = self._replace(worker)
        self._record(successor)
        return successor

    def add_worker(self):
        self.workers.append(self._new_worker(len(self.workers)))
        return self.workers[-1]

    def _new_worker(self, place):
        app, child, queues = self._master.app, self._master.fork(), self._queues_at(place)
        runner = Runner(app.registry, app.settings, closes_connections=False)
        self.world.exits.callback(runner.close)

        def new_id():
            child.slot.enter(f"w{next(self._ids)}")
            return child.slot.worker

        # A handler's store call ends during an outage only if its worker stops.
        session = WorkerSession(
            self._store,
            runner,
            queues,
            LEASE_MS,
            new_id,
            app.dead_hooks,
            is_stopping=lambda: self._faults.is_down,
        )
        return Worker(session, child, queues)

    def actions(self):
        faults = {self.kill_worker: 2, self.suspend_worker: 0.3, self.release_claim: 0.5, self.cancel_running_job: 0.7}
        return {self.work: 40, self.suspend_until_reap: 0.5, self.repeat_release: 1.5, self.change_table: 0.5, **faults}

    # -- running jobs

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
            if worker.run is None:
                worker = self._replace_if_old(worker)
                return any(self._start(worker, queue) for queue in self.rng.sample(worker.queues, len(worker.queues)))
        return False

    def _claim(self, worker, queue):
        session = worker.session
        for _ in range(3):
            worker_id = session.id
            if claims := session.receive(queue, reply := session.exchange(queue, 1)):
                return claims
            if reply.code in ("sealed", "unknown"):
                self.world.check(worker_id == worker.doubtful_id, "a live worker keeps its lease", worker_id)
            if reply.code == "ok":
                if queue not in session.suspended:
                    self.world.tell("on_idle", queue)
                break
        return ()

    def _start(self, worker, queue):
        session = worker.session
        while claims := self._claim(worker, queue):
            jobs, outcomes = session.runner.prepare_all(claims)
            session.outcomes.extend(outcomes)
            for job in session.admit(queue, jobs):
                self.world.tell("on_admission", jobs[0].limiters)
                self._starting, worker.claim = worker, job.claim
                worker.outcome = self._call(worker, job)
            if worker.run is None:
                # A queue's limit also applies to callbacks, which are no calls.
                is_call = jobs and any(jobs[0].handler == handler.name for handler in self.world.handlers)
                is_refused = is_call and jobs[0].limiters and worker.outcome is None
                self.world.tell("on_unstarted_claim", queue, self.world.calls[jobs[0].args[0]] if is_refused else None)
            if worker.outcome is not None:
                return True
            session.record()
        return False

    def _call(self, worker, job):
        session, enter = worker.session, partial(self._enter, worker, job)
        if job.pack is None:
            return session.runner.call(job, enter)
        return session.packs.run(job, lambda batch: session.runner.batches.call_batch(batch, enter))

    def _enter(self, worker, job):
        worker.child.slot.say(scoreboard.BUSY, worker.session.claimed)
        worker.child.slot.begin(job.claim, job.handler, clock.monotonic_ns(), job.timeout_ms)

    def on_start(self, run):
        self._starting.run = run

    def _finish(self, worker):
        worker.child.slot.end()
        worker.child.slot.say(scoreboard.IDLE, worker.session.claimed)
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

    def release_claim(self, worker=None):
        """Claim a job and release it unstarted, as a worker does with its prefetched jobs."""
        worker = worker or self.rng.choice(self.workers)
        queue = self.rng.choice(worker.queues)
        if worker.outcome is None and not self._faults.is_down:
            with suppress(StoreError):
                self._record(worker)
                for claim in self._claim(worker, queue):
                    self.world.log("claim released")
                    self.world.tell("on_fault")
                    worker.session.acknowledge(queue, [Released(claim)])
                    return claim
        return None

    def repeat_release(self):
        """Deliver a copy of a release after the same worker has claimed the job again. Only their tokens differ."""
        worker = self.rng.choice(self.workers)
        self._faults.heal()
        if worker.outcome is not None:
            self.work(worker)
        if (claim := self.release_claim(worker)) is None or worker.run is not None:
            return
        with suppress(StoreError):
            self._start(worker, claim.queue)
        if worker.is_running and worker.claim.id == claim.id and self._holds_job(worker):
            self.world.log("late release arrives", worker.run.call)
            self.world.operator.store.acknowledge(claim.queue, worker.session.id, [Released(claim)])
            self.world.check(
                self._holds_job(worker), "a stale outcome changes nothing", f"{worker.run.call} was released"
            )

    # -- faults

    def _some_running_worker(self):
        running = [worker for worker in self.workers if worker.is_running]
        return self.rng.choice(running) if running else None

    def kill_worker(self):
        if (worker := self._some_running_worker()) is None:
            return
        if self.world.chance(0.6, "worker crashes"):
            self.world.log("worker crashes", worker.run.call)
            self._master.collect(worker.child)
            self._crashed.append(worker)
            self._end(worker.run, "crash")
        else:
            self.world.log("host disappears", worker.run.call)
            self._master.forget(worker.child)
            self._end(worker.run, "lost")
        self._replace(worker)
        self.world.tell("on_fault")

    def crash(self, worker):
        """Kill a worker whose job is no call."""
        self._master.collect(worker.child)
        self._replace(worker)
        self.world.tell("on_fault")

    def cancel_running_job(self):
        world = self.world
        if (worker := self._some_running_worker()) and self._holds_job(worker):
            job = world.operator.get(worker.claim.id, worker.claim.queue)
            world.operator.cancel(job.id, queue=job.queue)
            world.part(Operators).note_removed([job], "cancelled")
            self._faults.before_time_passes(RETRY_MS)
            world.advance(RETRY_MS)
            self._master.tick()

    @property
    def can_suspend(self):
        return self._suspensions_left and not self._master.suspended and self._faults.healthy_for_ms > RETRY_MS

    def suspend_worker(self):
        if self.can_suspend and (worker := self._some_running_worker()):
            self._suspend(worker)
            self.work(worker)

    def suspend_until_reap(self):
        """Let a worker's lease expire, and renew it just after the master has decided to reap the worker."""
        world, worker = self.world, self._some_running_worker() or self.workers[0]
        if world.seen["lease renewed before the reap"] or self._master.suspended:
            return
        self._faults.recover()
        if not worker.is_running:
            self.work(worker)
        if not worker.is_running or worker.run.call.is_removed:
            return
        if worker.doubtful_id == worker.session.id or not self._holds_job(worker):
            return

        def resume():
            world.log("lease renewed before the reap", worker.run.call)
            self._master.suspended.clear()
            for queue in worker.queues:
                world.operator.store.renew(queue, [worker.session.id], LEASE_MS)

        self._master.suspended.add(worker.child.pid)
        self._master.before_reap[worker.session.id] = resume
        for ms in (LEASE_MS + 1, LEASE_MS // 2, RETRY_MS):
            world.advance(ms)
            self._master.tick()
        world.check(not self._master.suspended, "an expired lease is recovered", "the master did not try")
        world.check(self._holds_job(worker), "a live worker keeps its lease", f"{worker.run.call} was taken away")

    def suspend_handler(self):
        """Suspend the worker whose handler calls this. The other processes do not share its context."""
        Context().run(self._suspend, self._starting)

    def _suspend(self, worker):
        """Keep a worker stopped until its lease has expired, and the other workers have had time to take its job."""
        world, run = self.world, worker.run
        self._suspensions_left -= 1
        self._faults.recover()
        world.log("worker suspended", run.call)
        self._master.suspended.add(worker.child.pid)
        worker.run, worker.doubtful_id = None, worker.session.id
        self._end(run, "lost")
        world.tell("on_fault")
        # The master must see the expired lease in two renewals.
        for ms in (LEASE_MS + 1, LEASE_MS // 2, run.call.option("backoff")[-1] * 1000 + RETRY_MS):
            world.advance(ms)
            self._master.tick()
        world.check(not self._holds_job(worker), "an expired lease is recovered", f"{run.call} is still active")
        for _ in range(10 if len(self.workers) > 1 else 0):
            # A step can replace an old worker.
            self.work(self.rng.choice([one for one in self.workers if one is not worker]))
            if run.call.is_running:
                world.log("another worker has the job", run.call)
                break
        self._master.suspended.clear()
        world.log("worker continues", run.call)

    def on_data_loss(self, since_ms):
        for worker in self.workers:
            worker.doubtful_id = worker.session.id
        # Redis may have lost the recovery of a crash. The worker's lease then has to expire.
        self._crashed = [worker for worker in self._crashed if worker.run.call.changed_ms < since_ms]

    # -- the master's duties

    def _holds_job(self, worker):
        job = self.world.operator.get(worker.claim.id, worker.claim.queue)
        return job is not None and (job.state, job.worker) == ("active", worker.session.id)

    def on_tick(self):
        for worker in self._crashed:
            worker.run.call.changed_ms = self.world.now_ms

    def after_tick(self):
        world = self.world
        while self._crashed:
            call = (worker := self._crashed.pop()).run.call
            world.check(not self._holds_job(worker), "a crash is recovered at once", f"{call} is still active")
        for worker in self.workers:
            # A map cancels its jobs when it gives up, which no part records.
            if worker.is_running and not (call := worker.run.call).is_disturbed and call.route != "map":
                is_interrupted = worker.child.slot.order() == (worker.child.slot.run().number, scoreboard.CANCEL)
                world.seen["running job interrupted"] += is_interrupted
                is_right = is_interrupted == call.is_removed or call.changed_ms + RETRY_MS > world.now_ms
                world.check(is_right, "exactly the cancelled jobs are interrupted", f"{call}: {is_interrupted}")

    # -- the end

    def recover(self):
        # A list, because every worker must take its step.
        while any([self.work(worker) for worker in self.workers]):  # noqa: C419
            pass

    def has_work(self):
        counts = (self.world.operator.store.stats(queue).counts for queue in self.world.queues)
        return any(one["pending"] or one["delayed"] or one["active"] for one in counts)
