"""Limiters: the concurrency limits, rate limits and circuit breakers that admit a job between its claim and its start.

A limiter, also called a gate, has a name in its queue. Its state is in the store, so it is exact across workers and
hosts. A job that is not admitted waits in one of the limiter's lines as a delayed job, and no attempt is counted. When
there is room, the limiter wakes waiting jobs. It takes them as the queue does: the highest priority first, and within a
priority, the groups in turns. They go to the front of the queue, behind resumed jobs and those that any limiter has
woken earlier, except that a short list takes turns with a long one (`spool/engine/places.py`). While a woken job is
unclaimed, the limiter wakes only jobs of a higher priority. Until it asks for admission, a new job needs one to take
the last permit.

Only workers know the limits in the code, so a limiter also wakes jobs without room. It wakes one when it is reviewed
after a worker's start, or when its last woken job has been removed. For each job that turns out not to have this
limiter any more, it wakes another, or two if that job starts. Its own limits still hold for the workers that have them.

    closed    Jobs are admitted, and consecutive failures are counted.
    open      No job is admitted for a time.
    probing   One job has been admitted. Its success closes the circuit, and its failure opens it for twice as long.

A circuit that closes releases its backlog at full speed. If consecutive failures open it again before that backlog is
gone, the speed may be the cause, so the next release has a pace: a gap between starts, on top of any rate.

    first gap  Half of `reset`, divided by the successes at full speed, which doubles their rate. At most 500 ms.
    success    Shortens the gap by 5%. Until the first failure, it adds at most 0.2 starts a second, because a service
               that allows a large burst would otherwise refuse nothing until the pace is far too high.
    failure    Lengthens the gap by a quarter, or doubles it if the last job failed too, up to 3 s.
    setback    A failure that follows a success, and leaves a gap above 500 ms. The speed may not be the cause, so the
               fifth setback and every hundredth after it return to full speed.
    opening    Returns to full speed if the gap is below 500 ms. Otherwise, the gap starts again at 500 ms.
    end        The limiter is idle, or a job starts without a wait while no other waits. The pace also ends if an
               operator opens or closes the circuit, and after a repeated failure at 3 s, because it does not help.

A batch handler is never paced. One failed call can open its circuit, and a gap between jobs would shorten its lists to
one job, which makes more calls to the service instead of fewer.

A job that has resumed from a suspension, or that was admitted and then released, waits in front of the others of its
line, unless it has failed since. If the rate counts costs, it does not pass the first, for which room is being saved.

A job that fails as a probe, or while its circuit is open, is retried after its backoff. That uses an attempt only if
one of its limiters has `probes_use_attempts`, or if later jobs of its sequence wait for it, because those cannot probe.

The probe is the job with the lowest cost among the first waiting ones. Of several, it is the first or, after a failed
probe, the one that has waited longest. Only a job with `probes_use_attempts` has a cost: LAST_ATTEMPT_COST if a failure
would end it, and 1 more for each of its failed attempts. Neither a bad job with a high priority nor the only job with
attempts to spare is then every probe. Every other probe is the newest such job that has no cost, if there is one among
the last RECENT_CANDIDATES of the first line.

A rate can count the costs that jobs bring, instead of their number. Its limiter wakes the jobs that fit together, stops
at the first that does not, and wakes no more until they have asked for admission. A job that it has not woken yields to
every job of its priority that began to wait earlier, so the room that a costly job needs is not taken from it.

A job has one standing at each of its limiters. If the limiter has room, the standing decides whom the job yields to.

    standing  the job                        yields to waiting jobs of        leaves the    with costs, yields
                                             a higher priority  its own       last permit   to earlier jobs
    new       has not waited                 yes                all           yes           yes
    released  was admitted, then released    yes                none          no**          no
    waited    has waited, at any limiter     yes                in its line   no            yes
    woken     was woken by this limiter      yes                in its line*  no            no
    kept      returns to a `keeps_turn`      no                 none          no            no

    * Unless the rate counts costs. At an open circuit, a new job yields to all waiting jobs, and the others to none.
    A job that comes from a limiter with `keeps_turn` is new at the later ones.
    ** Except to a woken job of a higher priority.

The time at which a job gives up waiting is kept in the index of deadlines, unless the job has a deadline of its own.

This module has the shared types. `spool/engine/limiter.py` and `lua/lib/limiter.lua` implement the rules.
"""

import re
from collections.abc import Iterable, Mapping
from hashlib import blake2b, sha256
from typing import NamedTuple

from batchq.core.storage.overrides import Override, parse_record
from batchq.core.util.text import plural
from batchq.job import Claim

#: A rate's window is this much longer than its period, or a tenth if that is less. The margin covers the variable time
#: between a job's admission and its start.
MAX_MARGIN_MS = 100
#: A job that has not started this long after its admission needs a new permit.
LATE_MS = MAX_MARGIN_MS // 2
#: A job whose time to give up has passed is checked this often while it is not behind an open circuit.
GIVE_UP_RECHECK_MS = 30_000
#: A waiting job is delayed for this long at a time, unless its limiter knows when it can run.
RECHECK_MS = 300_000
#: The most characters in a limiter's name.
MAX_NAME = 200
#: A higher rate is counted in shorter windows, unless it counts costs.
MAX_PER_WINDOW = 1000
#: A circuit's open time doubles with this many failed probes. No failure opens it for longer than MAX_OPEN_MS.
MAX_DOUBLINGS, MAX_OPEN_MS = 5, 86_400_000
#: A probe is chosen among this many of the first waiting jobs, or of the last.
PROBE_CANDIDATES, RECENT_CANDIDATES = 20, 100
LAST_ATTEMPT_COST = 5
#: A probe that no worker has claimed for this long no longer holds back a job with a higher priority.
PROBE_WAIT_MS = 60_000
#: While a circuit is closed, its record has the gap of its pace, in microseconds, in place of the end of its open
#: time. This value stands for a backlog at full speed, and 0 for none.
FULL_SPEED_MARK = 1

CLOSED, OPEN, PROBING = "closed", "open", "probing"

_NO_TEXT = re.compile(r"[\x00-\x1f\ud800-\udfff]")
_LINE = re.compile(r"([^\x01]*)\x01([0-9]{3})(.*)", re.DOTALL)


class LimiterSpec(NamedTuple):
    """A limiter, with its limits as the worker knows them. 0 means no such limit."""

    name: str
    #: The most jobs that run at once.
    limit: int = 0
    #: The most jobs that start in each period.
    rate: int = 0
    period_ms: int = 0
    #: The number of consecutive failures that open the circuit, and how long it first stays open.
    threshold: int = 0
    reset_ms: int = 0
    #: This long after a job first asks for admission, it no longer waits behind a circuit whose last probe failed.
    give_up_ms: int = 0
    #: For the first of a job's limiters: a woken job keeps its turn while it waits for room at a later one.
    keeps_turn: bool = False
    probes_use_attempts: bool = False
    #: With `probes_use_attempts`: the job is dead if this attempt fails.
    is_last_attempt: bool = False
    #: How much of the rate the job uses. None if the rate counts jobs.
    cost: int | None = None
    #: If each worker has a limiter of its own: the start of their names.
    per_worker_prefix: str | None = None
    #: Whether the job's handler takes lists of jobs. Such a job ends the pace of a circuit.
    is_batch: bool = False

    def covers(self, name: str) -> bool:
        """Return whether the name is that of this limiter, or of its counterpart for another worker."""
        return name == self.name or (self.per_worker_prefix is not None and name.startswith(self.per_worker_prefix))


class Admission(NamedTuple):
    """A claimed job and its limiters. All of them admit it, or it waits at the first that has no room."""

    claim: Claim
    limiters: tuple[LimiterSpec, ...]


class Line(NamedTuple):
    """The jobs of one priority and group that wait for a limiter, in the order of their arrival."""

    limiter: str
    priority: int = 0
    group: str = ""

    @property
    def name(self) -> str:
        """The stored name. Releases up to 0.3.0 have only the line with the limiter's own name."""
        return f"{self.limiter}\1{100 - self.priority:03}{self.group}" if self.priority or self.group else self.limiter

    @classmethod
    def parse(cls, name: str) -> Line:
        match = _LINE.fullmatch(name)
        return cls(match[1], 100 - int(match[2]), match[3]) if match else cls(name)


class _GateFields(NamedTuple):
    name: str
    #: The number of admitted jobs that have not ended.
    busy: int
    waiting: int
    #: closed, open or probing.
    phase: str
    #: Consecutive failures, or failed probes if the circuit is not closed.
    failures: int
    #: When an open circuit allows a probe, by the store's clock. Otherwise 0.
    until_ms: int
    #: The limits in force. 0 means no such limit.
    limit: int
    rate: int
    period_ms: int


class GateState(_GateFields):
    """A snapshot of a limiter."""

    #: The values that were set at run time, their end, and the code's values. Programs unpack and serialize the tuple,
    #: so this is not one of its fields, and `_replace` drops it.
    override: Override | None = None
    #: The jobs per second to which a closed circuit has slowed its backlog, or None. This is not a field either.
    pace: float | None = None

    def with_override(self, override: Override | None) -> GateState:
        state = GateState(*self)
        state.override = override
        state.pace = self.pace
        return state

    def as_dict(self) -> dict[str, object]:
        """Return the fields for JSON output, with `override` and `pace` only if it has them."""
        extras = {"override": self.override, "pace": self.pace}
        return self._asdict() | {name: value for name, value in extras.items() if value}


class Limiter(NamedTuple):
    queue: str
    gate: GateState

    @property
    def key(self) -> str:
        """An identifier for links. The name comes from job arguments, so it may contain a password."""
        return sha256(self.gate.name.encode(errors="replace")).hexdigest()[:16]


def with_overrides(states: Iterable[GateState], records: Mapping[str, str], now_ms: int) -> list[GateState]:
    """Apply stored overrides to limiters, add the idle limiters that have one, and sort them by name."""
    found = {state.name: state for state in states}
    for name, record in records.items():
        if (override := parse_record(record)) and override.applies_at(now_ms):
            limit, rate, period_ms = override.apply(override.code_limit, override.code_rate, override.code_period_ms)
            state = found.get(name) or GateState(name, 0, 0, CLOSED, 0, 0, 0, 0, 0)
            found[name] = state._replace(limit=limit, rate=rate, period_ms=period_ms).with_override(override)
            found[name].pace = state.pace
    return [found[name] for name in sorted(found)]


def listed_pace(phase: str, until_or_gap: int) -> float | None:
    """Return `GateState.pace` for the fields of a stored limiter."""
    if phase != CLOSED or until_or_gap <= FULL_SPEED_MARK:
        return None
    return round(1_000_000 / until_or_gap, 1)


def describe_failures(gate: GateState) -> str:
    """Return a circuit's count of failures as text.

    The count starts again when a circuit opens, so a bare 0 would suggest that nothing has failed.
    """
    if gate.phase == CLOSED:
        return str(gate.failures)
    return plural(gate.failures, "probe") if gate.failures else "-"


def limiter_name(text: str) -> str:
    """Return a name without control characters and of at most MAX_NAME characters. A changed name ends in a digest."""
    name = text if text.isprintable() else _NO_TEXT.sub("?", text)
    if name == text and len(name) <= MAX_NAME:
        return name
    digest = blake2b(text.encode(errors="surrogatepass"), digest_size=16).hexdigest()
    return f"{name[: MAX_NAME - 33]}~{digest}"


def in_short_windows(count: int, period_ms: int) -> tuple[int, int]:
    """Return a count and a period that allow at most the same rate, with at most MAX_PER_WINDOW jobs in a window."""
    parts = -(-count // MAX_PER_WINDOW)
    return max(1, count // parts), -(-period_ms // parts)


def open_time_ms(reset_ms: int, failed_probes: int) -> int:
    return min(MAX_OPEN_MS, reset_ms << min(failed_probes, MAX_DOUBLINGS))


def line_ranges(limiter: str) -> list[tuple[str, str]]:
    """Return the ranges of a limiter's line names, highest priority first. A range includes its start, not its end."""
    return [(f"{limiter}\1", f"{limiter}\x01100"), (limiter, f"{limiter}\1"), (f"{limiter}\x01100", f"{limiter}\2")]


def window_us(period_ms: int) -> int:
    return (period_ms + min(MAX_MARGIN_MS, period_ms // 10)) * 1000
