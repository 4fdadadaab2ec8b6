"""Scripts for the results that few random runs reach. They run under the same model and checks."""

from batchq.core.storage.gates import LimiterSpec
from batchq.job import IdempotencyKey, Retried
from tests.contract.machine.calls import DEBOUNCED_KEY, Call, build_job
from tests.contract.machine.simulation import BATCH_LEASE_MS, MAX_CRASHES, MAX_PENDING, WORKERS, Simulation

FIRST, SECOND = WORKERS[:2]


class ScriptedSimulation(Simulation):
    def __init__(self, backend, clock, folder):
        super().__init__(backend, clock, folder, 0)
        self.has_hooks = True
        self.resends = False

    def send(self, request, *, may_be_late=True):
        result = request(False)
        return request(True) if self.resends else result

    def add(self, *, limiters=(), max_pending=0, **options):
        number = len(self.calls)
        call = Call(number, self.now_ms, options, limiters, build_job(options, [number, ""], self.now_ms, None))
        self.calls.append(call)
        self.enqueue([call], IdempotencyKey(f"stream{number}", 1), max_pending=max_pending)

    def claim(self, worker):
        self.request_exchange(worker, [], 1, 0, False)
        [attempt] = self.attempts_of(worker)
        return attempt

    def acknowledge(self, worker, outcome):
        self.request_exchange(worker, [outcome], 0, 0, False)


def fill_the_queue(run):
    for _ in range(MAX_PENDING + 1):
        run.add(max_pending=MAX_PENDING)


def fail_the_last_attempt(run):
    run.add(max_attempts=1)
    attempt = run.claim(FIRST)
    run.start(FIRST)
    run.acknowledge(FIRST, Retried(attempt.claim, 0, 1, run.error(), "failed", MAX_CRASHES))


def crash_in_a_hook(run):
    fail_the_last_attempt(run)
    run.run_hooks(FIRST)
    run.seal(FIRST)
    run.recover()
    run.run_hooks(SECOND)


def overtake_a_debounced_job(run):
    run.add(unique=DEBOUNCED_KEY, debounce=1)
    run.advance(1000)
    run.promote()
    run.claim(FIRST)
    run.add(unique=DEBOUNCED_KEY, debounce=1)
    run.advance(1000)
    run.promote()
    newer = run.claim(SECOND)
    run.admit(SECOND)
    run.start(SECOND)
    run.acknowledge(SECOND, run.completed(newer))
    run.admit(FIRST)


def resend_a_refused_admission(run):
    run.resends = True
    for worker in (FIRST, SECOND):
        run.add(limiters=(LimiterSpec("limit", limit=1),))
        run.claim(worker)
        run.admit(worker)


def report_a_job_twice(run):
    run.add()
    attempt = run.claim(FIRST)
    run.start(FIRST)
    for _ in range(2):
        run.acknowledge(FIRST, run.completed(attempt))


def renew_a_batch(run):
    run.begin_batch(BATCH_LEASE_MS)
    run.renew_batch()


SCRIPTS = {
    "enqueue queue full": fill_the_queue,
    "acknowledge dead": fail_the_last_attempt,
    "on_dead try 2": crash_in_a_hook,
    "admit superseded": overtake_a_debounced_job,
    "admit settled": resend_a_refused_admission,
    "acknowledge stale": report_a_job_twice,
    "renew_batch ok": renew_a_batch,
}
