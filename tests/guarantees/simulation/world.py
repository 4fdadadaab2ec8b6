"""One run of the simulation: an application, the parts that act on it, and the trace of what happened."""

import math
import random
from collections import Counter
from contextlib import ExitStack, contextmanager

import pytest

from batchq import App, Dead, JobTimeout, Retry, Snooze, StoreError
from batchq.errors import QueueFull
from tests.guarantees.simulation.calls import QUEUES, Behavior, Call, Handler, Run
from tests.guarantees.simulation.clock import manual_time
from tests.guarantees.simulation.randomness import seed_randomness

STEPS = 120
#: After the last fault, every job must end within this time.
RECOVERY_MS = 6 * 3_600_000


class Part:
    """One subject of the simulation. The world calls each method on every part, in the order of `parts.py`."""

    #: Common events, which the default seeds must reach on the memory store, and on Redis. See also `rare_events.py`.
    must_happen = ()
    must_happen_on_redis = ()
    #: Every seed takes this part's actions.
    is_essential = False
    #: The producer takes this part's actions, so they pause while it waits for results.
    is_producer = False

    def __init__(self, world):
        self.world, self.rng = world, world.rng

    def draw_settings(self, settings):
        """Add arguments of `App`."""

    def draw_handler(self, options):
        """Add arguments of `app.job`."""

    def draw_call(self, call):
        """Add to `call.options`."""

    def declare(self, app):
        """Add handlers or hooks to the app of one process."""

    def start(self):
        """Called when the apps exist."""

    def actions(self):
        """Return the functions that can be a step, with their weights."""
        return {}

    def on_answer(self, call):
        """The caller has its answer."""

    def on_admission(self, limiters):
        """These limiters have admitted a job, which need not be a call."""

    def on_unstarted_claim(self, queue, call):
        """A worker has claimed a job that starts no run: a callback, or a job that expires or must wait.

        `call` is given if a limiter has refused its job.
        """

    def on_start(self, run):
        """A handler has started. `run` is not in `run.call.runs` yet."""

    def in_handler(self, run, error):
        """Do the handler's work. It then raises `error`, or returns if that is None."""

    def on_end(self, run, how):
        """A run has ended as its behavior says, or by "crash" or "lost"."""

    def on_recorded(self, run):
        """The store has the run's outcome."""

    def on_idle(self, queue):
        """A worker has found no job in the queue."""

    def on_requeue(self, calls):
        """An operator has requeued these calls together. They still describe their dead jobs."""

    def on_removal(self, queue):
        """An operator has cancelled or purged a job."""

    def on_tick(self):
        """The master has run its tasks. Do the work of its child processes. May raise StoreError."""

    def after_tick(self):
        """The master has done the work that was due by `Master.swept_ms`."""

    def on_late_wakeup(self, late_ms):
        """The producer has slept too long, as if suspended, because the other processes have let time pass."""

    def on_fault(self):
        """A connection or a worker has failed, so claimed jobs may return to their queues."""

    def on_data_loss(self, since_ms):
        """Redis has lost the writes since that time."""

    def recover(self):
        """End this part's faults, and repair what needs an operator. Called until no work is left."""

    def has_work(self):
        """Return whether jobs are still on their way."""
        return False

    def explains(self, call):
        """Return whether this feature is a documented reason why an accepted call did not run."""
        return False

    def check_end(self):
        """Check the promises that can be judged only when no work is left."""


class World:
    def __init__(self, backend, folder, seed, parts, rng=None):
        self.backend, self.folder = backend, folder
        self.is_redis = backend.kind not in ("memory", "spool")
        self.rng = rng or random.Random(seed)
        self.calls = []
        self.trace = []
        #: The broken promises, as (promise, description).
        self.broken = []
        self.seen = Counter()
        #: The ids of the jobs that operators have cancelled or purged.
        self.removed_ids = set()
        self.exits = ExitStack()
        self.patch = self.exits.enter_context(pytest.MonkeyPatch.context())
        seed_randomness(self.patch, seed)
        self._is_waiting = False
        self._began_ms = self.now_ms
        self.parts = [part(self) for part in parts]

    def part(self, kind):
        return next(part for part in self.parts if isinstance(part, kind))

    def tell(self, method, *args):
        return [getattr(part, method)(*args) for part in self.parts]

    def chance(self, probability, event=None):
        """`event` names what then happens, so that a script can ask for it."""
        return self.rng.random() < probability

    # -- the trace

    def log(self, event, details=""):
        self.seen[event] += 1
        self.trace.append(f"{(self.now_ms - self._began_ms) / 1000:9.3f}  {event} {details}".rstrip())

    def check(self, holds, promise, description):
        """Record a broken promise. The run continues, so that one fault does not hide another."""
        if not holds:
            self.broken.append((promise, description))
            self.log("BROKEN", f"{promise}: {description}")

    # -- time

    @property
    def now_ms(self):
        return self.backend._clock.now_us() // 1000

    def advance(self, ms):
        self.backend.advance(math.ceil(ms))

    @contextmanager
    def waiting(self):
        """Let the other processes act while the caller in this block sleeps."""
        self._is_waiting = True
        try:
            yield
        finally:
            self._is_waiting = False

    def _sleep(self, seconds):
        self.advance(seconds * 1000)
        if self._is_waiting:
            self._is_waiting, due_ms = False, self.now_ms
            for _ in range(3):
                self._step([part for part in self.parts if not part.is_producer])
            self._is_waiting = True
            if self.now_ms > due_ms:
                self.tell("on_late_wakeup", self.now_ms - due_ms)

    # -- the application

    def open_app(self, **settings):
        """Return the application as one more process would import it."""
        app = App(**{**self.settings, **settings})
        self.exits.callback(app.close)
        for handler in self.handlers:
            job = app.job(name=handler.name, **handler.options)(self._handler_function())
            handler.job = handler.job or job
        self.tell("declare", app)
        return app

    def _handler_function(self):
        def work(number, key):
            call = self.calls[number]
            behavior = call.script.pop(0) if call.script else Behavior("return")
            run = Run(call, behavior, self.now_ms)
            self.log(f"start and {behavior.kind}", f"{call} {behavior.after_s or ''}")
            self.check(key == call.key, "exact arguments", f"{call} received the key {key!r}")
            self.tell("on_start", run)
            call.runs.append(run)
            call.was_stored, call.changed_ms = True, self.now_ms
            error = {
                "return": None,
                "fail": ValueError("failed"),
                "time out": JobTimeout("timed out"),
                "retry": Retry(after=behavior.after_s),
                "snooze": Snooze(behavior.after_s),
                "die": Dead("refused"),
            }[behavior.kind]
            self.tell("in_handler", run, error)
            if error is not None:
                raise error
            return call.result

        return work

    def some_plain_handler(self):
        """Return a handler without a unique key, or None."""
        handlers = [handler for handler in self.handlers if "unique" not in handler.options]
        return self.rng.choice(handlers) if handlers else None

    def new_call(self, route, handler=None, options=None):
        """Draw a call that is about to be made. `options` replace the drawn ones."""
        self.advance(1)
        handler, key = handler or self.rng.choice(self.handlers), self.rng.choice(self.keys)
        call = Call(len(self.calls), handler, key, route, [], self.chance(0.5), called_ms=self.now_ms)
        self.tell("draw_call", call)
        if options is not None:
            call.options = options
        call.not_before_ms = call.called_ms + call.option("delay", 0) * 1000
        self.calls.append(call)
        self.log(f"call by {route}", f"{call} {handler.name}({key}) {call.options or ''}")
        return call

    def answer(self, call, answer, ref=None):
        call.answer, call.ref = answer, ref
        call.answered_ms = call.changed_ms = self.now_ms
        if ref is not None and not ref.spooled:
            call.was_stored, call.is_duplicate = True, not ref.created
            call.due_by_ms = self.now_ms + call.option("delay", 0) * 1000
        self.log("spooled" if ref and ref.spooled else "duplicate" if call.is_duplicate else answer, call)
        self.tell("on_answer", call)

    def enqueue(self, call):
        try:
            ref = call.target.enqueue(*call.args, **call.kwargs)
        except (QueueFull, StoreError) as error:
            self.log(type(error).__name__)
            # An error that has an idempotency key may still be followed by a late copy of the call.
            self.answer(call, "unknown" if getattr(error, "mark", None) else "refused")
        else:
            self.answer(call, "accepted", ref)

    # -- the run

    def run(self, report_progress=lambda: None):
        with self.exits:
            self.exits.enter_context(manual_time(self.backend._clock, self._sleep))
            self._set_up()
            self._act(report_progress)
            self._recover(report_progress)
            self.tell("check_end")

    def _act(self, report_progress):
        for _ in range(STEPS):
            self._step(self.parts)
            report_progress()

    def _draw_settings(self):
        settings = {"spool": self.folder, "history": "off"}
        self.tell("draw_settings", settings)
        return settings

    def _draw_handler(self, number):
        options = {"queue": QUEUES[number % 2]}
        self.tell("draw_handler", options)
        self.log("handler", f"h{number} { {name: 'f' if callable(one) else one for name, one in options.items()} }")
        return Handler(f"h{number}", options)

    def _set_up(self):
        self.keys = ["x", "y", "z"][: self.rng.randint(1, 3)]
        self.settings = self._draw_settings()
        self.log("settings", {name: value for name, value in self.settings.items() if name not in ("url", "spool")})
        self.handlers = [self._draw_handler(number) for number in range(self.rng.randint(1, 3))]
        self.queues = sorted({handler.queue for handler in self.handlers})
        self.producer = self.open_app()
        #: For the parts that act while the producer sleeps. They run on its thread, so they would wait forever for
        #: a connection that it holds.
        self.other_client = self.open_app()
        self.tell("start")
        # Each seed leaves out some actions and favors others, which reaches states that an even mix does not.
        self._weights = {}
        for part in self.parts:
            factors = (1, 1, 2) if part.is_essential else (0, 1, 1, 3)
            self._weights[part] = {one: weight * self.rng.choice(factors) for one, weight in part.actions().items()}

    def step_producer(self):
        self._step([part for part in self.parts if part.is_producer])

    def _step(self, parts):
        weights = {action: weight for part in parts for action, weight in self._weights[part].items()}
        [action] = self.rng.choices(list(weights), list(weights.values()))
        action()

    def _count_job_events(self):
        """Schedules tick for ever. If that counted, a job's long wait would be simulated second by second."""
        return self.seen.total() - self.seen["tick"]

    def _recover(self, report_progress):
        self.log("recovery")
        until_ms, pause_ms = self.now_ms + RECOVERY_MS, 500
        while self.now_ms < until_ms:
            events = self._count_job_events()
            self.advance(pause_ms)
            self.tell("recover")
            report_progress()
            if not any(part.has_work() for part in self.parts):
                return
            if self.broken:
                # A job may be stuck, and hours of schedules would take minutes to simulate.
                until_ms = min(until_ms, self.now_ms + 60_000)
            pause_ms = 1000 if self._count_job_events() > events else pause_ms * 3
        self.check(False, "work ends", "jobs still wait long after the last fault")
