"""Simulated workers, which get their jobs from a naive scheduler or from a store."""

import heapq
import itertools
from collections import Counter, defaultdict
from math import ceil, inf

from batchq.core.formats.record import pack_row, with_policy
from batchq.core.formats.states import ResultCode
from batchq.core.handlers.limits import limiter_with_cost, limiters_for
from batchq.core.storage.gates import Admission
from batchq.job import Completed, Retried
from tests.guarantees.progress.rules import Rules
from tests.guarantees.progress.workloads import MINUTE, SECOND
from tests.support.operations import Q, a_job, an_error

#: The time between a claim and its admission, in which other workers act.
CALL_MS = 3
RETRY_MS = 10 * SECOND
#: A real master sweeps more often, which would only make a run slower.
SWEEP_MS = 15 * SECOND
MAX_WAIT_MS, MAX_WAIT_AFTER_CHANGE_MS = 2 * MINUTE, 6 * MINUTE


class Scheduler:
    def __init__(self, load):
        self.load, self.rules = load, Rules(load)
        self.now_ms = 0
        self.idle = [f"w{n}" for n in range(load.workers)]
        #: By flow, and then by priority and group: the jobs that wait, each with the number of its arrival.
        self.waiting = defaultdict(lambda: defaultdict(dict))
        #: By handler, when each job first started.
        self.starts_ms = defaultdict(dict)
        self._events, self._numbers = [], itertools.count()
        self._alarms_ms = set()

    def run(self):
        for job in self.load.jobs:
            self.at(job.enqueued_ms, self.enqueue, job)
        for job, at_ms in self.load.cancellations.items():
            self.at(at_ms, self.cancel, job)
        for at_ms in self.load.worker_starts_ms:
            self.at(at_ms, self.start_worker)
        self.set_alarm(0)
        while self._events and self._events[0][0] < self.load.length_ms:
            self.set_time(self._events[0][0])
            while self._events and self._events[0][0] == self.now_ms:
                _, _, action, args = heapq.heappop(self._events)
                action(*args)
            while self.idle and self.give_work(self.idle[-1]):
                self.idle.pop()
        return self

    def at(self, at_ms, action, *args):
        heapq.heappush(self._events, (at_ms, next(self._numbers), action, args))

    def set_alarm(self, at_ms):
        if at_ms not in self._alarms_ms:
            self._alarms_ms.add(at_ms)
            self.at(at_ms, self.on_alarm)

    def set_time(self, now_ms):
        self.now_ms = now_ms

    def on_alarm(self):
        pass

    def start_worker(self):
        pass

    def flow_of(self, job):
        """The jobs of a flow have the same limiters, before and after a deployment."""
        limits = [*self.load.limits.get(job.handler, ()), *self.load.deployed_limits.get(job.handler, ())]
        return job.handler, job.key if any(limit.key for limit in limits) else None

    def line_of(self, job):
        return self.waiting[self.flow_of(job)][job.priority, job.group]

    def heads(self, flow):
        """Return the first job of each of a flow's lines, with the number of its arrival."""
        return [next(iter(line.items())) for line in self.waiting[flow].values() if line]

    def arrive(self, job):
        self.line_of(job)[job] = next(self._numbers)

    def enqueue(self, job):
        self.arrive(job)

    def cancel(self, job):
        self.line_of(job).pop(job, None)

    def start(self, worker, job):
        assert self.rules.allow_at(job, job.cost, self.now_ms) == self.now_ms, f"{job} exceeds a limit"
        del self.line_of(job)[job]
        self.starts_ms[job.handler].setdefault(job, self.now_ms)
        held = self.rules.of(job, self.now_ms)
        for limit, usage in held:
            usage.start(limit, job.cost, self.now_ms)
        self.at(self.now_ms + job.duration_ms, self.end, worker, job, held)

    def end(self, worker, job, held):
        has_failed = self.load.fails(job, self.now_ms)
        for limit, usage in held:
            usage.end(limit, has_failed, self.now_ms)
        if has_failed:
            self.at(self.now_ms + RETRY_MS, self.arrive, job)
        self.idle.append(worker)


class Naive(Scheduler):
    """A free worker starts the first job that the limits allow, by priority, then by group turns, then by age."""

    def __init__(self, load):
        super().__init__(load)
        self._last_turns = Counter()

    def _order(self, head):
        job, arrival = head
        return -job.priority, self._last_turns[job.priority, job.group], arrival

    def give_work(self, worker):
        # A rate with costs saves its room for the first job that does not fit.
        saving, next_ms = set(), inf
        for job, _ in sorted((head for flow in self.waiting for head in self.heads(flow)), key=self._order):
            rules = self.rules.of(job, self.now_ms)
            if any(usage in saving for _, usage in rules):
                continue
            for limit, usage in rules:
                if (at_ms := usage.allows_at(limit, job.cost)) > self.now_ms:
                    saving.add(usage)
                    next_ms = min(next_ms, at_ms)
                    break
            else:
                self._last_turns[job.priority, job.group] = next(self._numbers)
                self.start(worker, job)
                return True
        self.set_alarm(next_ms)
        return False


class OnStore(Scheduler):
    """The store chooses the jobs. The rules only check that none starts too soon, or is passed over for too long."""

    def __init__(self, load, backend):
        super().__init__(load)
        self._backend, self.store = backend, backend.open()
        self._claims = {}
        #: Since when each flow has been passed over, while it had room and started no job.
        self._passed_over_ms = {}
        self._highest_cost = max(job.cost for job in load.jobs)
        #: The time of each claim that was not its job's first.
        self.repeated_claims_ms = []
        for worker in self.idle:
            self.store.register(Q, worker, 2 * load.length_ms)

    def set_time(self, now_ms):
        self._backend.advance(now_ms - self.now_ms)
        super().set_time(now_ms)

    def on_alarm(self):
        next_in_ms = self.store.promote(Q).next_in_ms
        if next_in_ms is None:
            self.set_alarm(self.now_ms + SWEEP_MS)
        else:
            self.set_alarm(self.now_ms + min(SWEEP_MS, max(SECOND, ceil(next_in_ms))))

    def start_worker(self):
        self.store.register(Q, f"new{self.now_ms}", 2 * self.load.length_ms)

    def enqueue(self, job):
        row = pack_row(job.handler)
        if job.group:
            row = with_policy(row, {"group": job.group})
        self.store.enqueue(Q, [a_job(job.id, row=row, priority=job.priority)])
        super().enqueue(job)

    def cancel(self, job):
        if job in self.line_of(job):
            self.store.cancel(Q, [job.id])
            super().cancel(job)

    def give_work(self, worker):
        if not any(map(self.heads, self.waiting)):
            self._passed_over_ms.clear()
            return False
        claims = self.store.claim(Q, worker, 1, 0).claims
        if not claims:
            self._check_waits(None)
            return False
        [self._claims[worker]] = claims
        if claims[0].token > 1:
            self.repeated_claims_ms.append(self.now_ms)
            assert len(self.repeated_claims_ms) < 30 * len(self.load.jobs), "waiting jobs keep the workers busy"
        self.at(self.now_ms + CALL_MS, self._admit, worker)
        return True

    def _admit(self, worker):
        claim, limits = self._claims[worker], self.load.limits_at(self.now_ms)
        job = self.load.jobs[int(claim.id)]
        limiters = limiters_for(limits.get(job.handler, ()), job.handler, worker, [job], {})
        limiters += tuple(limiter_with_cost(limit, f"queue {Q}", [job], {}) for limit in limits.get("queue", ()))
        if self.store.admit(Q, worker, [Admission(claim, limiters)]) == [ResultCode.OK]:
            self._check_waits(job)
            self._passed_over_ms.pop(self.flow_of(job), None)
            self.start(worker, job)
        else:
            self.idle.append(worker)

    def end(self, worker, job, held):
        claim = self._claims[worker]
        if self.load.fails(job, self.now_ms):
            self.store.acknowledge(Q, worker, [Retried(claim, RETRY_MS, 99, an_error("down"))])
        else:
            self.store.acknowledge(Q, worker, [Completed(claim)])
        super().end(worker, job, held)

    def _check_waits(self, starting):
        """Take the job that a worker starts, or None if a worker stays idle."""
        for flow in self.waiting:
            heads = self.heads(flow)
            # A rate may be saving its room for a costly job.
            if not heads or self.rules.allow_at(heads[0][0], self._highest_cost, self.now_ms) > self.now_ms:
                self._passed_over_ms.pop(flow, None)
            elif starting is None or any(self._overtakes(starting, *head) for head in heads):
                since_ms = self._passed_over_ms.setdefault(flow, self.now_ms)
                assert self.now_ms <= self._deadline_ms(since_ms), f"{flow} has been passed over since {since_ms}"

    def _overtakes(self, starting, job, arrival):
        if starting.priority != job.priority:
            return starting.priority < job.priority
        return starting.group == job.group and self.line_of(starting)[starting] > arrival

    def _deadline_ms(self, since_ms):
        deployed_ms = self.load.deployed_ms
        if deployed_ms is None or since_ms < deployed_ms:
            return since_ms + MAX_WAIT_MS
        return max(since_ms + MAX_WAIT_MS, deployed_ms + MAX_WAIT_AFTER_CHANGE_MS)
