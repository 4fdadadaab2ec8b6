"""Draws calls with random options. To add a job option, add a row to `DRAWN`, and its rule to `Call` and the model."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from batchq.core.formats.record import as_step
from batchq.core.handlers.options import JobOptions, call_options, check_options, check_use
from batchq.core.jobs.envelope import JobBuilder
from batchq.core.storage.gates import LimiterSpec
from batchq.errors import ConfigError
from batchq.job import NewJob

#: Unique keys whose calls are always debounced, always hold the key until their job ends, or may have any options.
DEBOUNCED_KEY, EXCLUSIVE_KEY, MIXED_KEY = "debounced", "exclusive", "mixed"


@dataclass(frozen=True)
class FromNow:
    """A datetime that is this long after the call."""

    seconds: int

    def resolve(self, now_ms):
        return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=now_ms, seconds=self.seconds)


#: The options of a call: how often each is given, and its values.
DRAWN = {
    "priority": (0.3, [5, -5]),
    "job_id": (0.2, ["given-1", "given-2", "given-3"]),
    "delay": (0.2, [1, 20, 400]),
    "at": (0.1, [FromNow(-5), FromNow(20)]),
    "unique": (0.55, [DEBOUNCED_KEY, DEBOUNCED_KEY, EXCLUSIVE_KEY, MIXED_KEY]),
    "unique_until": (0.2, ["start", "end"]),
    "debounce": (0.4, [1, 5, False]),
    "max_wait": (0.2, [6]),
    "expires": (0.35, [2, 30, 600, FromNow(-1), FromNow(3), FromNow(30)]),
    "max_attempts": (0.5, [1, 1, 3, "unlimited"]),
    "timeout": (0.1, [30]),
    "result": (0.25, [86_400]),
    "group": (0.45, ["red", "red", "{green}", "blue"]),
    "weight": (0.15, [2, 3]),
    "sequence": (0.3, ["first", "second"]),
    "halt_on_dead": (0.15, [True]),
    "when_full": (0.1, ["raise", "spool"]),
}

#: The options of a handler that reach the store as limiters.
DRAWN_LIMITERS = {
    "key": (
        0.3,
        [LimiterSpec("key:a", limit=2), LimiterSpec("key:b", limit=1, threshold=1, reset_ms=20_000, keeps_turn=True)],
    ),
    "limit": (0.3, [LimiterSpec("limit", limit=1)]),
    "rate": (0.2, [LimiterSpec("rate", rate=2, period_ms=20_000)]),
    "breaker": (0.25, [LimiterSpec("breaker", threshold=2, reset_ms=20_000, give_up_ms=1)]),
    "concurrency": (0.05, [LimiterSpec("worker", limit=3)]),
    "limits": (
        0.35,
        [
            *[LimiterSpec("all", limit=2, rate=3, period_ms=5000, threshold=1, reset_ms=3000, give_up_ms=1000)] * 4,
            *(LimiterSpec("queue costs", rate=6, period_ms=20_000, cost=cost) for cost in (0, 1, 2, 4, 6)),
        ],
    ),
}

#: Options that only choose a queue, a worker's way of running jobs, or one of the outcomes that the simulation draws.
NOT_STORED = {
    *("queue", "backoff", "retry_on", "dead_on", "catches_timeout", "history", "batch_claim", "threads", "offline"),
    *("validate", "signature", "batch", "linger", "bisect", "durable"),
}

#: Redis stores attempt metadata inline with a small job, and separately when the two grow.
PADDINGS = ["", "", "x" * 700, "x" * 2000]


@dataclass(frozen=True, eq=False)
class Call:
    """One call and what its options mean according to the documentation. Its first argument is its number."""

    number: int
    made_ms: int
    options: dict
    limiters: tuple[LimiterSpec, ...]
    job: NewJob

    @property
    def key(self):
        return self.options.get("unique")

    @property
    def is_debounced(self):
        return "debounce" in self.options

    @property
    def holds_key_until_start(self):
        return self.is_debounced or self.options.get("unique_until") == "start"

    @property
    def due_ms(self):
        return self._time("at") or self._time("delay") or self._time("debounce") or self.made_ms

    @property
    def max_wait_ms(self):
        return 1000 * self.options.get("max_wait", 10 * self.options["debounce"])

    @property
    def deadline_ms(self):
        return self._time("expires")

    def _time(self, name):
        value = self.options.get(name)
        return self.made_ms + 1000 * getattr(value, "seconds", value) if value else None


def draw_bias(rng):
    """Return a factor for the chance of each option."""
    return {name: rng.choice([0.2, 1, 1, 2]) for name in DRAWN | DRAWN_LIMITERS}


def draw_call(rng, number, now_ms, bias, *, use=None, batch=""):
    """Return a call that batchq accepts. `use` is "step", "schedule" or "map"."""
    limiters = tuple(_draw(rng, DRAWN_LIMITERS, bias).values())
    while True:
        options = _draw(rng, DRAWN, bias)
        if "debounce" in options:
            options.setdefault("unique", DEBOUNCED_KEY)
        call = Call(number, now_ms, options, limiters, None)
        if call.key == DEBOUNCED_KEY and not call.is_debounced:
            options["debounce"] = rng.choice(DRAWN["debounce"][1])
        if call.key == EXCLUSIVE_KEY and call.holds_key_until_start:
            continue
        try:
            job = build_job(options, [number, rng.choice(PADDINGS)], now_ms, use)
        except ConfigError:
            continue
        job_id = f"{batch}.{number}" if use == "map" else job.id
        return Call(number, now_ms, options, limiters, job._replace(id=job_id, batch=batch))


def _draw(rng, table, bias):
    # No option is certain, because some uses refuse it.
    names = [name for name, (chance, _) in table.items() if rng.random() < min(0.8, chance * bias[name])]
    return {name: rng.choice(table[name][1]) for name in names}


def build_job(options, args, now_ms, use):
    given = {name: value.resolve(now_ms) if isinstance(value, FromNow) else value for name, value in options.items()}
    checked = JobOptions()
    if options.get("debounce") is False:
        # The call turns off the debounce of its handler.
        checked = call_options(checked, check_options({"unique": given.pop("unique"), "debounce": 1}))
    checked = call_options(checked, check_options(given))
    if use:
        check_use(checked, use, "send")
    # Some calls reuse an id under another handler. Unique keys belong to a handler, so those calls keep theirs.
    handler = "ship" if checked.job_id and args[0] % 3 == 0 and "unique" not in options else "send"
    job = JobBuilder(handler, checked).build(args, {}, checked.job_id, 1 << 20)
    return job._replace(id=checked.job_id or f"j{args[0]}", row=as_step(job.row) if use == "step" else job.row)
