"""Producers, workers, a master and an operator, who make random calls to a store and to the model."""

import random
from collections import Counter
from dataclasses import dataclass

from batchq.core.formats.batch import NewBatch
from batchq.core.formats.checkpoint import pack_checkpoint
from batchq.core.formats.record import callback_start, features_of, new_job_handler, pack_row, parse_row
from batchq.core.formats.schedule import ScheduleChange
from batchq.core.formats.states import COUNTED, State
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.core.storage.store import RetentionPeriods
from batchq.errors import ConfigError, QueueFull, StoreFull
from batchq.job import Buried, Claim, Completed, Edit, IdempotencyKey, Lost, Released, Retried, Snoozed, pack_error
from batchq.stores.maintenance import sweep
from tests.contract.machine.calls import DRAWN_LIMITERS, MIXED_KEY, PADDINGS, Call, draw_bias, draw_call
from tests.contract.machine.comparison import compare
from tests.contract.machine.fallback import FallbackSpool
from tests.contract.machine.guarantees import Guarantees
from tests.contract.machine.model import Batch, Model
from tests.support.operations import DAY_MS, LEASE_MS, Q, chunk_of, listed, pages

#: Short, so that ids and the order of calls are forgotten during a run.
REMEMBER_MS = 900_000
RETENTION = RetentionPeriods(remember_ms=REMEMBER_MS)
BATCH_LEASE_MS = 60_000
WORKERS = [f"w{n}" for n in range(6)]
WORKFLOW = f"workflow:{Q}:w"
MAX_PENDING, MAX_ATTEMPTS, MAX_CRASHES, MAX_LOST = 3, 2, 2, 2
DELAYS_MS = [100, 1000, 5000, 30_000]
STEPS_MS = [1, 100, 999, 1000, 1000, 2000, 5001, 20_000, 60_000, 300_000]
#: Redis stores a traceback once for all the jobs that have it.
TRACES = ["", 'File "a.py", line 1, in f\n' * 4, 'File "b.py", line 2, in g\n' * 50]
#: The keys and tables that an empty queue keeps: its counters, its version, notifications and its history's reach.
PERMANENT = {"meta", "version", "wake", "timer", "tally", "turn", "registration", "blocked", "run_gap", "run_gaps"}

#: The methods of `Simulation` that make one step, and their weights.
OPERATIONS = {
    "call": 16, "forward": 3, "add_step": 2, "tick": 1, "change_batch": 2, "renew_batch": 1, "abandon": 1,
    "exchange": 22, "admit": 14, "start": 14, "checkpoint": 2, "run_hooks": 5, "register": 1,
    "pass_time": 7, "promote": 6, "renew": 1, "crash": 1, "recover": 3, "deliver_late": 4, "toggle_full": 1,
    "cancel": 3, "requeue": 3, "purge": 1, "expedite": 1, "toggle_pause": 1, "switch_circuit": 1,
}  # fmt: skip


@dataclass
class Attempt:
    """A claim, as its worker knows it."""

    worker: str
    claim: Claim
    row: dict
    call: Call | None
    limiters: tuple[LimiterSpec, ...]
    deadline_ms: int | None
    admitted_ms: int | None
    has_started: bool = False
    checkpoints: int = 0


class Simulation:
    def __init__(self, backend, clock, folder, seed):
        self.backend, self.rng = backend, random.Random(seed)
        self.store = backend.open(RETENTION)
        for worker in WORKERS:
            self.store.register(Q, worker, LEASE_MS)
        self.model = Model(self.store.now_ms(), WORKERS, REMEMBER_MS)
        self.guarantees = Guarantees(REMEMBER_MS)
        # Each run has its own mix of operations and options, so that rare sequences are common in some runs.
        self.weights = [weight * self.rng.choice([0.3, 1, 1, 3]) for weight in OPERATIONS.values()]
        self.bias = draw_bias(self.rng)
        self.has_hooks = self.rng.random() < 0.9
        self.calls, self.attempts = [], {}
        #: Copies of requests that are still on their way, and when they were sent.
        self.late = []
        self.spool = FallbackSpool(self.store, RETENTION, folder, clock)
        #: By worker: the job of its `on_dead` call, and whether the hooks have run.
        self.hooks = {}
        self.schedule_record = b""
        self.promoted_ms = self.errors = 0
        #: What happened, for a failure's report, and how often, to show what the runs cover.
        self.log, self.seen = [], Counter()

    def run(self, steps):
        for step in range(steps):
            [operation] = self.rng.choices(list(OPERATIONS), self.weights)
            logged = len(self.log)
            getattr(self, operation)()
            if len(self.log) > logged and step % 5 == 0:
                compare(self.store, self.model)
        self.drain()
        self.clean_up()

    # -- helpers

    @property
    def now_ms(self):
        return self.model.now_ms

    def chance(self, probability):
        return self.rng.random() < probability

    def some(self, items, max_count=3):
        items = list(items)
        return self.rng.sample(items, min(len(items), self.rng.randint(1, max_count)))

    def some_ids(self, *states):
        """Return ids of jobs that are mostly in these states."""
        ids = [job.id for job in self.model.jobs.values() if job.state in states]
        return self.some(ids if self.chance(0.8) else [*self.model.jobs, "unknown"])

    def live_workers(self):
        return [worker for worker, status in self.model.leases.items() if status == "ok"]

    def attempts_of(self, worker):
        return [attempt for attempt in self.attempts.values() if attempt.worker == worker]

    def record(self, name, details, codes=()):
        self.log.append(f"{self.now_ms % DAY_MS} {name} {details} {' '.join(codes)}")
        self.seen.update(f"{name} {code}" for code in codes)

    def send(self, request, *, may_be_late=True):
        """Call `request(again)`. Its reply may be lost, so that it is resent, and a copy may arrive much later."""
        result = request(False)
        if self.chance(0.1):
            result = request(True)
        if may_be_late and self.chance(0.1):
            self.late.append((self.now_ms, request))
        return result

    def deliver_late(self):
        self.late = [(sent_ms, request) for sent_ms, request in self.late if self.now_ms - sent_ms < REMEMBER_MS]
        if self.late:
            self.record("late", "")
            self.late.pop(self.rng.randrange(len(self.late)))[1](False)

    def error(self):
        self.errors += 1
        worker, trace = self.rng.choice(["", "w0"]), self.rng.choice(TRACES)
        return pack_error("OSError", f"e{self.errors}", attempt=1, at_ms=self.now_ms, worker=worker, trace=trace)

    def check_wake_ups(self, claimed=()):
        """Check the jobs that a call has woken. `claimed` are those that it took from the front of the queue."""
        self.model.limiters.end_idle_paces(lambda: self.store.gates(Q))
        if not any(limiter.waiting for limiter in self.model.limiters.by_name.values()):
            self.model.limiters.wake([], self.now_ms)
            return
        self.model.wake([claim.id for claim in claimed] + listed(self.store, State.PENDING))
        self.model.limiters.check_no_job_waits_needlessly(self.promoted_ms, self.now_ms, self.model.pending)

    # -- producers

    def draw(self, **arguments):
        self.calls.append(draw_call(self.rng, len(self.calls), self.now_ms, self.bias, **arguments))
        return self.calls[-1]

    def call(self):
        if len(self.model.pending) + len(self.model.delayed) > 15:
            return
        if self.chance(0.7):
            self.advance(1)
        batch_id = self.rng.choice(["", "", "", *list(self.model.batches)[-2:]])
        use = "map" if batch_id and self.model.batches[batch_id].lease_ends_ms is not None else None
        drawn = (self.draw(use=use, batch=batch_id) for _ in self.some("abc"))
        calls = list({call.job.id: call for call in drawn}.values())
        when_full = calls[0].options.get("when_full")
        # A store describes a key's job once per call, which matters only if the call's jobs use the key differently.
        if when_full or sum(call.key == MIXED_KEY for call in calls) > 1:
            del calls[1:]
        key, may_spool = IdempotencyKey(f"stream{calls[0].number}", 1), not batch_id

        def request(again):
            return self.enqueue(calls, key, max_pending=MAX_PENDING if when_full else 0)

        if may_spool and self.chance(0.2):
            # The store does not answer. The call may have arrived, or may still arrive.
            if self.chance(0.2):
                self.enqueue(calls, key)
            elif self.chance(0.3):
                self.late.append((self.now_ms, lambda again: self.enqueue(calls, key)))
            self.spool.add(calls, key)
        elif (refusal := self.send(request)) and may_spool and (refusal == "store full" or when_full == "spool"):
            self.spool.add(calls, key)

    def enqueue(self, calls, key, *, max_pending=0, accepted=False):
        """Return why the store refused the calls, or None."""
        jobs = [
            call.job.backdated(call.made_ms, self.now_ms) if call.made_ms < self.now_ms else call.job for call in calls
        ]
        is_repeat = key in self.model.used_keys
        expected = set() if is_repeat else self.model.refusals(calls, max_pending)
        try:
            results = self.store.enqueue(Q, jobs, key, max_pending=max_pending, accepted=accepted)
        except (QueueFull, ConfigError) as error:
            refusal = {StoreFull: "store full", QueueFull: "queue full", ConfigError: "batch over"}[type(error)]
            self.record("enqueue", [job.id for job in jobs], [refusal])
            assert refusal in expected or (refusal == "store full" and self.backend.is_full and not accepted)
            return refusal
        assert not expected
        assert is_repeat or accepted or not self.backend.is_full
        decisions = self.accept(calls, key)
        if is_repeat:
            assert results.codes == ["again"] * len(calls)
        else:
            assert results.codes == ["ok" if kind == "new" else "known" for kind, _ in decisions]
            assert results.holders == {job.id: one for job, (_, one) in zip(jobs, decisions, strict=True) if one}
            known = [job for job, (kind, _) in zip(jobs, decisions, strict=True) if kind == "known" and job.given]
            pairs = [(job.id, new_job_handler(job.row)) for job in known]
            assert list(results.foreign) == [
                (one, name) for one, name in pairs if name != self.model.handler_of_id[one]
            ]
        return None

    def accept(self, calls, key):
        """Apply calls that the store has accepted to the model and the guarantees."""
        if key in self.model.used_keys:
            self.record("enqueue", key, ["again"])
            return []
        self.model.used_keys.add(key)
        decisions = self.model.enqueue(calls)
        for call, (kind, holder) in zip(calls, decisions, strict=True):
            details = call.job.id, call.number, call.made_ms % DAY_MS, call.options, call.job.batch, holder
            self.record("enqueue", details, [kind])
            self.guarantees.accepted(call, kind, holder and self.store.get(Q, holder), self.now_ms)
        self.check_wake_ups()
        return decisions

    def forward(self):
        if self.spool.files:
            stored = self.spool.forward(self.rng)
            self.record("forward", "", ["ok" if stored else "store full"])
            assert stored or self.backend.is_full
            if stored:
                self.accept(*stored)

    def add_step(self):
        call = self.draw(use="step", batch=WORKFLOW)
        self.send(lambda again: self.enqueue([call], IdempotencyKey(f"stream{call.number}", 1), accepted=True))

    def tick(self):
        call = self.draw(use="schedule")
        after = "".join(self.some_ids("active", "dead")[:1]) if self.chance(0.4) else ""
        change = ScheduleChange("s", self.schedule_record, b"%d" % call.number, call.job, after)

        def request(again):
            previous = self.model.jobs.get(change.after)
            expected = "refused" if previous and not previous.has_ended else "ok"
            expected = expected if change.expected == self.schedule_record else "stale"
            try:
                [changed] = self.store.schedule(Q, [change])
            except StoreFull:
                assert self.backend.is_full
                return
            self.record("schedule", call.job.id, [changed.code])
            assert changed.code == expected
            if expected == "ok":
                self.schedule_record = change.record
                self.accept([call], IdempotencyKey(f"tick{call.number}", 1))

        self.send(request, may_be_late=False)

    def change_batch(self):
        open_ids = [batch_id for batch_id, batch in self.model.batches.items() if batch.is_open]
        if open_ids and self.chance(0.5):
            self.close_batch(self.rng.choice(open_ids))
        elif not self.backend.is_full:
            self.begin_batch(self.rng.choice([0, 0, BATCH_LEASE_MS]))

    def begin_batch(self, lease_ms):
        batch_id = f"b{len(self.model.batches)}"
        callback = callback_start(pack_row("send"), batch_id, "")
        assert self.store.begin(Q, NewBatch(batch_id, "", callback, callback, lease_ms)) == "ok"
        self.model.batches[batch_id] = Batch(lease_ends_ms=self.now_ms + lease_ms if lease_ms else None)

    def renew_batch(self):
        for batch_id in list(self.model.batches)[-2:]:
            code = self.store.renew_batch(Q, batch_id, BATCH_LEASE_MS)
            self.record("renew_batch", batch_id, [code])
            assert code == self.model.renew_batch(batch_id, BATCH_LEASE_MS)

    def abandon(self):
        for batch_id in self.some(self.model.batches):
            ids = self.store.abandon(Q, batch_id)
            self.record("abandon", (batch_id, ids))
            assert ids == self.model.abandon(batch_id)

    def close_batch(self, batch_id):
        def request(again):
            self.record("close_batch", batch_id)
            assert self.store.close_batch(Q, batch_id) == self.model.close_batch(batch_id)
            self.check_wake_ups()

        self.send(request)

    # -- workers

    def register(self):
        self.store.register(Q, self.live_workers()[0], LEASE_MS)
        self.model.registered_ms = self.now_ms
        self.record("register", "")

    def exchange(self):
        worker = self.rng.choice(self.live_workers()[:2] if self.chance(0.95) else WORKERS)
        attempts = self.attempts_of(worker)
        done = [one for one in attempts if self.chance(0.6 if one.has_started else 0.1)]
        outcomes = list(map(self.draw_outcome, done))
        want = self.rng.randint(0, 3) if len(attempts) < 5 else 0
        held = len(attempts) - len(done)
        if outcomes or want:
            runs = [chunk_of(outcomes, self.store.now_ms())] if outcomes and self.chance(0.5) else []
            self.send(lambda again: self.request_exchange(worker, outcomes, want, held, again, runs))

    def draw_outcome(self, attempt):
        claim, delay_ms = attempt.claim, self.rng.choice(DELAYS_MS)
        if not attempt.has_started:
            refunded = Released(claim, refund=tuple(one.cost or 0 for one in attempt.limiters))
            outcome = self.rng.choice([Released(claim), refunded, Snoozed(claim, delay_ms, self.error())])
            if isinstance(outcome, Snoozed):
                self.guarantees.parked(claim.id)
            return outcome
        error, max_attempts = self.error(), attempt.row.get("max", MAX_ATTEMPTS)
        cause = self.rng.choice(["failed", "failed", "timed_out"])
        spared = tuple(n for n in range(len(attempt.limiters)) if self.chance(0.2))
        unrelated = tuple(n for n in range(len(attempt.limiters)) if n not in spared and self.chance(0.1))
        open_ms = tuple(self.rng.choice([0, 0, 0, 1000, 30_000]) if one.threshold else 0 for one in attempt.limiters)
        choices = [
            self.completed(attempt),
            Retried(claim, delay_ms, max_attempts, error, cause, MAX_CRASHES, spared, unrelated, open_ms),
        ] * 4
        choices += [Buried(claim, "buried", error), Snoozed(claim, delay_ms), Released(claim, error)]
        return self.rng.choice(choices)

    def completed(self, attempt):
        return Completed(attempt.claim, b"%d" % attempt.claim.token, attempt.row.get("keep", 0))

    def check_runs(self, name, codes):
        """The history has the result codes of the call that recorded the outcomes."""
        [data] = self.store.monitor().run_chunks(Q, [name])
        expected = ["dead" if code == "dead_behind_circuit" else code for code in codes]
        assert (data.partition(b"\n")[0].decode().split() or ["ok"] * len(codes)) == expected

    def request_exchange(self, worker, outcomes, want, held, again, runs=()):
        model, fenced = self.model, self.model.totals["fenced"]
        reply = self.store.exchange(Q, worker, outcomes, want, held, again=again, on_dead=self.has_hooks, runs=runs)
        if runs and not self.backend.is_full and "ok" in reply.codes:
            self.check_runs(runs[0].name, reply.codes)
        self.record("acknowledge", (worker, [(one.claim.id, type(one).__name__) for one in outcomes]), reply.codes)
        assert list(reply.codes) == model.acknowledge(worker, outcomes, again, self.has_hooks)
        if self.backend.is_full and model.totals["fenced"] > fenced:
            # A full Redis cannot count stale outcomes.
            model.totals["fenced"] = self.store.stats(Q).totals["fenced"]
        for outcome, code in zip(outcomes, reply.codes, strict=True):
            ends = {Completed: "completed", Buried: "dead"}
            self.left_worker(outcome.claim, ends.get(type(outcome), "waits") if code == "ok" else code)
        claimed = reply.claimed
        if not want:
            self.check_wake_ups()
            return
        self.record("claim", (worker, [claim.id for claim in claimed.claims]), [claimed.code])
        assert claimed.code == model.claim_code(worker, held)
        assert claimed.dead_calls == (model.leases.get(worker) == "ok" and bool(model.dead_calls or model.dead_callers))
        self.check_wake_ups(claimed.claims if claimed.code == "ok" else ())
        if claimed.code == "held":
            assert {claim[1:3] for claim in claimed.claims} == {(job.id, job.token) for job in model.held(worker)}
            return
        jobs = model.take(worker, want if claimed.code == "ok" else 0, [one.id for one in claimed.claims])
        expected = [(job.id, job.token, job.forgiven, job.crashes, job.lost) for job in jobs]
        assert [(one.id, one.token, one.forgiven, one.crashes, one.lost) for one in claimed.claims] == expected
        self.attempts |= {claim.id: self.prepare(worker, claim) for claim in claimed.claims}

    def prepare(self, worker, claim):
        """Read a claim as the runner does. Limiters depend on the job's arguments."""
        row = parse_row(claim.row)
        features, number = features_of(row), row["args"][0]
        call = self.calls[number] if isinstance(number, int) else None
        limiters = call.limiters if call else ()
        if features and features.debounce_key:
            limiters += (LimiterSpec(f"debounce {features.debounce_key}", limit=1),)
        deadline_ms = features and features.deadline_ms
        return Attempt(worker, claim, row, call, limiters, deadline_ms, None if limiters else self.now_ms)

    def left_worker(self, claim, result):
        if result in ("stale", "settled"):
            return
        del self.attempts[claim.id]
        self.guarantees.stopped(claim.id)
        if result not in ("waits", "parked"):
            self.guarantees.ended(claim.id, result)

    def unstarted(self, worker, *, admitted):
        """Return a worker's jobs that may still start. It buries those that have expired."""
        attempts = [one for one in self.attempts_of(worker) if not one.has_started]
        expired = [one for one in attempts if one.deadline_ms and one.deadline_ms <= self.now_ms]
        if expired:
            outcomes = [Buried(one.claim, "expired", self.error()) for one in expired]
            self.send(lambda again: self.request_exchange(worker, outcomes, 0, 0, again))
        return [one for one in attempts if one not in expired and (one.admitted_ms is not None) == admitted]

    def admit(self, worker=None):
        attempts = self.unstarted(worker := worker or self.rng.choice(self.live_workers()[:2]), admitted=False)
        if not (attempts := attempts if self.chance(0.6) else self.some(attempts)):
            return
        admissions = []
        for one in attempts:
            flags = {"is_last_attempt": one.claim.token % 3 == 1, "probes_use_attempts": one.claim.token % 5 < 3}
            admissions.append(Admission(one.claim, tuple(gate._replace(**flags) for gate in one.limiters)))

        def request(again):
            codes = self.store.admit(Q, worker, admissions, again=again)
            self.record(
                "admit", [(claim.id, [gate.name for gate in limiters]) for claim, limiters in admissions], codes
            )
            assert codes == self.model.admit(worker, admissions, again)
            for attempt, code in zip(attempts, codes, strict=True):
                if code == "ok":
                    attempt.admitted_ms = attempt.admitted_ms or self.now_ms
                else:
                    self.left_worker(attempt.claim, code)
            self.check_wake_ups()

        self.send(request)

    def start(self, worker=None):
        for attempt in self.unstarted(worker or self.rng.choice(self.live_workers()[:2]), admitted=True):
            attempt.has_started = True
            self.record("start", attempt.claim.id)
            self.guarantees.started(attempt.claim.id, attempt.call, attempt.limiters, attempt.admitted_ms, self.now_ms)

    def checkpoint(self):
        if not (started := [one for one in self.attempts.values() if one.has_started]):
            return
        attempt, cursor = self.rng.choice(started), self.rng.randrange(1000)
        sequence = attempt.checkpoints = attempt.checkpoints + 1

        def request(again):
            data = pack_checkpoint(attempt.row["t"], b"%d" % cursor, None)
            code = self.store.checkpoint(Q, attempt.worker, attempt.claim, sequence, data)
            self.record("checkpoint", attempt.claim.id, [code])
            assert code == self.model.checkpoint(attempt.worker, attempt.claim, sequence, cursor)

        self.send(request)

    def run_hooks(self, worker=None):
        """Run the hooks of a worker's `on_dead` call or, if they have run, report that and take the next call."""
        worker = worker or self.rng.choice(self.live_workers()[:2])
        done, has_run = self.hooks.get(worker, ("", True))
        if not has_run:
            self.hooks[worker] = done, True
            self.guarantees.hooks_ran(done)
            return

        def request(again):
            call = self.store.next_dead_call(Q, worker, done)
            self.record("on_dead", (worker, done, call), [f"try {min(call.tries, 2)}"] if call else [])
            assert call == self.model.next_dead_call(worker, done)
            self.hooks[worker] = (call.job_id, False) if call else ("", True)

        self.send(request, may_be_late=False)

    # -- the master

    def advance(self, ms):
        self.backend.advance(ms)
        self.model.now_ms += ms

    def pass_time(self):
        self.advance(self.rng.choice(STEPS_MS))
        if self.chance(0.6):
            self.promote()

    def promote(self):
        """Return the time until the next job is due."""
        before, promoted = self.model.totals["promoted"], self.store.promote(Q)
        self.promoted_ms = self.now_ms
        self.record("promote", promoted)
        assert set(promoted.overdue) == self.model.promote()
        assert set(promoted.abandoned) == self.model.abandoned()
        self.check_wake_ups()
        assert promoted.moved == self.model.totals["promoted"] - before
        assert (promoted.next_in_ms is None) == (self.model.delayed == self.model.blocked())
        assert promoted.next_in_ms is None or promoted.next_in_ms > 0
        ids = list(dict.fromkeys([*sorted(promoted.overdue), *self.some_ids()]))

        def request(again):
            codes = self.store.expire(Q, ids, on_dead=self.has_hooks)
            self.record("expire", ids, codes)
            assert codes == self.model.expire(ids, self.has_hooks)
            for job_id, code in zip(ids, codes, strict=True):
                if code == "ok":
                    self.guarantees.ended(job_id, "dead")
            self.check_wake_ups()

        if ids and self.chance(0.8):
            self.send(request)
        return promoted.next_in_ms

    def renew(self):
        renewal, live = self.store.renew(Q, WORKERS, LEASE_MS), self.live_workers()
        assert list(renewal.codes) == [self.model.leases.get(worker, "unknown") for worker in WORKERS]
        requested = {(job.worker, job.id, job.token) for job in self.model.jobs.values() if job.is_cancelled}
        assert {one for one in renewal.to_cancel if one[0] in live} == {one for one in requested if one[0] in live}

    def crash(self):
        if len(self.live_workers()) > 2:
            self.seal(self.rng.choice(self.live_workers()[:2]))

    def seal(self, worker):
        sealed = self.store.seal(Q, worker)
        self.record("seal", worker)
        assert sealed.code == self.model.seal(worker)
        assert {claim[1:3] for claim in sealed.claims} == {(job.id, job.token) for job in self.model.held(worker)}

    def recover(self):
        """Acknowledge some jobs of a sealed worker, which may not be dead and may still report them."""
        for worker in [worker for worker, status in self.model.leases.items() if status == "sealed"]:
            self.seal(worker)
            attempts = self.some(self.attempts_of(worker), 5)
            self.request_exchange(worker, list(map(self.draw_recovery, attempts)), 0, 0, True)
            assert self.store.reap(Q, worker) == self.model.reap(worker)
            outcomes = [self.completed(attempt) for attempt in attempts if attempt.has_started]
            self.late.append(
                (self.now_ms, lambda again, w=worker, o=outcomes: self.request_exchange(w, o, 0, 0, again))
            )

    def draw_recovery(self, attempt):
        claim, delay_ms, max_attempts = attempt.claim, self.rng.choice(DELAYS_MS), attempt.row.get("max", MAX_ATTEMPTS)
        if self.chance(0.5):
            return Lost(claim, delay_ms, MAX_LOST, self.error())
        return (
            Retried(claim, delay_ms, max_attempts, self.error(), "crashed", MAX_CRASHES)
            if attempt.has_started
            else Released(claim)
        )

    def toggle_full(self):
        self.backend.set_full(not self.backend.is_full and self.chance(0.5))
        self.record("full", self.backend.is_full)

    # -- the operator

    def cancel(self):
        ids = self.some_ids("pending", "delayed", "active")
        codes = self.store.cancel(Q, ids)
        self.record("cancel", ids, codes)
        assert codes == self.model.cancel(ids)
        for job_id, code in zip(ids, codes, strict=True):
            if code in ("marked", "cancelled"):
                self.guarantees.cancel_requested(job_id)
            if code == "cancelled":
                self.guarantees.ended(job_id, "cancelled")
        self.check_wake_ups()

    def requeue(self):
        with_key = [job.id for job in self.model.jobs.values() if job.has_ended and job.call and job.call.key]
        self.requeue_jobs(self.some(with_key) if self.chance(0.4) else self.some_ids("dead", "completed"))

    def requeue_jobs(self, ids):
        edits = {job_id: Edit(kwargs={"edit": self.rng.choice(PADDINGS)}) for job_id in ids if self.chance(0.3)}
        delayed = {job.id for job in self.model.jobs.values() if job.state == "delayed"}
        results = self.store.requeue(Q, ids, edits)
        self.record("requeue", ids, results.codes)
        assert (results.codes, results.holders) == self.model.requeue(ids, edits)
        for n in self.model.requeue_order(ids):
            if results.codes[n] == "ok" and ids[n] not in delayed:
                job = self.model.jobs[ids[n]]
                self.guarantees.requeued(job.id, is_forced=bool(job.call and job.call.key and not job.has_taken_key))
        self.check_wake_ups()

    def purge(self):
        state = self.rng.choice(COUNTED)
        self.purge_jobs(state, self.some_ids(state))

    def purge_dead(self, ids):
        self.purge_jobs(State.DEAD, ids)

    def purge_jobs(self, state, ids):
        jobs = self.model.purge(state, ids)
        self.record("purge", (state, ids))
        assert self.store.purge(Q, state, ids) == len(jobs)
        for job in jobs:
            self.guarantees.ended(job.id, "purged")
        self.check_wake_ups()

    def expedite(self):
        for job_id in self.some_ids("delayed"):
            job = self.model.jobs.get(job_id)
            if job and job.state == "delayed" and not job.is_blocked:
                self.guarantees.expedited(job_id, is_forced=0 < (job.deadline_ms or 0) <= job.due_ms)
            codes = self.store.expedite(Q, [job_id])
            self.record("expedite", job_id, codes)
            assert codes == [self.model.expedite(job_id)]
            self.check_wake_ups()

    def toggle_pause(self):
        self.set_paused(not self.model.is_paused and self.chance(0.4))

    def set_paused(self, is_paused):
        (self.store.pause if is_paused else self.store.resume)(Q)
        self.model.is_paused = is_paused

    def switch_circuit(self):
        gate = self.rng.choice([gate for _, limiters in DRAWN_LIMITERS.values() for gate in limiters])
        limiter = self.model.limiters.get(gate)
        if self.chance(0.5):
            self.store.trip(Q, gate.name, 10_000)
            limiter.set_phase("open", self.now_ms + 10_000)
        else:
            self.store.mend(Q, gate.name)
            limiter.set_phase("closed")
        limiter.gap_us = None
        self.record("circuit", (gate.name, limiter.phase))
        self.check_wake_ups()

    # -- the end of a run

    def drain(self):
        """Let every job complete. A full store stays full until it has drained."""
        self.record("drain", "")
        self.set_paused(False)
        self.finish_jobs()
        self.backend.set_full(False)
        while self.spool.files:
            self.forward()
        for batch_id in list(self.model.batches):
            self.close_batch(batch_id)
        self.finish_jobs()
        compare(self.store, self.model)
        assert all(job.reason and job.errors for job in pages(self.store, State.DEAD))
        self.guarantees.check_drained(has_hooks=self.has_hooks)

    def finish_jobs(self):
        model = self.model
        for _ in range(200):
            self.recover()
            for n, worker in enumerate(self.live_workers()):
                if n and not self.attempts_of(worker) and not self.hooks.get(worker, [""])[0]:
                    continue
                self.admit(worker)
                self.start(worker)
                attempts = self.attempts_of(worker)
                outcomes = [self.completed(attempt) for attempt in attempts if attempt.has_started]
                self.request_exchange(worker, outcomes, 5, len(attempts) - len(outcomes), False)
                while self.hooks.get(worker, [""])[0] or model.dead_calls:
                    self.run_hooks(worker)
                self.run_hooks(worker)
            if self.attempts or model.dead_callers:
                continue
            if model.halted():
                self.rng.choice([self.requeue_jobs, self.purge_dead])([model.halted()[0].id])
                continue
            if not model.pending and not model.delayed:
                return
            if (next_in_ms := self.promote()) and not model.pending:
                self.advance(int(next_in_ms))
        raise AssertionError(f"The queue does not drain: {model.pending + model.delayed}")

    def hold_results(self):
        """Only a batch holds results, and it always does until it is closed and has ended."""
        jobs = self.model.in_state(State.COMPLETED)
        held = set(self.store.hold_results(Q, [job.id for job in jobs]))
        batches = {job.id: self.model.batches[job.batch] for job in jobs if job.batch in self.model.batches}
        running = {one for one, batch in batches.items() if batch.unfinished or not batch.is_closed}
        assert {one for one in running if not batches[one].is_deleted} <= held <= batches.keys()

    def clean_up(self):
        """Delete what users keep on purpose. Everything else must disappear with time."""
        self.hold_results()
        self.purge_jobs(State.COMPLETED, [job.id for job in self.model.in_state(State.COMPLETED)])
        self.advance(8 * DAY_MS)
        self.store.promote(Q)
        for job in self.model.in_state(State.DEAD):
            if job.batch in self.model.batches:
                assert self.store.batch(Q, job.batch), f"The dead job {job.id} has outlived its batch."
        self.store.purge(Q, State.DEAD, [job.id for job in self.model.in_state(State.DEAD)])
        self.store.schedule(Q, [ScheduleChange("s", self.schedule_record, b"")])
        for worker in WORKERS:
            self.store.seal(Q, worker)
            self.store.reap(Q, worker)
        for _ in range(3):
            self.advance(8 * DAY_MS)
            sweep(self.store, Q, on_dead=False)
        while self.store.monitor().trim_runs(Q):
            pass
        assert self.backend.stored(self.store) - PERMANENT == set()
        self.backend.discard(self.store)
