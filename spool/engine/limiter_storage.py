"""The stored state of a queue's limiters and circuit breakers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from batchq.core.gates import (
    CALLED_MS,
    CLOSED,
    FORGET_MS,
    OPEN,
    Gate,
    GateState,
    window_us,
)
from batchq.core.json import orjson
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.schema import sql

_STATE = sql("SELECT state FROM gate WHERE queue=? AND name=?")
_PUT = sql("INSERT OR REPLACE INTO gate(queue,name,state) VALUES(?,?,?)")
_VISIT = sql("INSERT OR REPLACE INTO visit(queue,gate,at) VALUES(?,?,?)")
_VISITS = sql("SELECT gate FROM visit WHERE queue=? AND at<=? ORDER BY at,gate LIMIT ?")
_VISITED = sql("DELETE FROM visit WHERE queue=? AND gate=?")
_FORGET_PASSED = sql("DELETE FROM passed WHERE queue=? AND gate=?")
_FORGET = sql("DELETE FROM gate WHERE queue=? AND name=?")
_PASS = sql("SELECT pass FROM guest WHERE queue=? AND id=?")
_GIVE = sql("INSERT OR REPLACE INTO guest(queue,id,pass) VALUES(?,?,?)")
_TAKE = sql("DELETE FROM guest WHERE queue=? AND id=?")
_FIRST = sql(
    "SELECT place,w.id,token,(SELECT attempts FROM job WHERE queue=w.queue AND id=w.id) FROM waiter w "
    "WHERE queue=? AND gate=? ORDER BY place LIMIT 1"
)
_WAIT = sql("INSERT OR REPLACE INTO waiter(queue,gate,place,token,id) VALUES(?,?,?,?,?)")
_UNWAIT = sql("DELETE FROM waiter WHERE queue=? AND gate=? AND place=?")
_PLACE = sql("SELECT coalesce((SELECT place FROM turn WHERE queue=?),0)+1")
_TURN = sql("INSERT OR REPLACE INTO turn(queue,place) VALUES(?,?)")
_DROP = sql("DELETE FROM passed WHERE queue=? AND gate=? AND at<?")
_PASSED = sql("SELECT at FROM passed WHERE queue=? AND gate=? ORDER BY at")
_NOTE = sql("INSERT OR REPLACE INTO passed(queue,gate,at,id,token) VALUES(?,?,?,?,?)")
_CALL = sql("UPDATE job SET state=0,place=?,at=? WHERE queue=? AND id=? AND state=1")
_FIRE = sql("UPDATE job SET at=?,place=? WHERE queue=? AND id=? AND state=1")

_ANY_PERMIT = sql("SELECT 1 FROM guest WHERE queue=? LIMIT 1")


@dataclass(slots=True)
class LimiterState:
    """The state of one gate."""

    name: str
    busy: int = 0
    called: int = 0
    #: When jobs were called last; where nobody is there, since when.
    since_ms: int = 0
    failures: int = 0
    phase: str = CLOSED
    ends_ms: int = 0
    limit: int = 0
    count: int = 0
    period_ms: int = 0
    threshold: int = 0
    reset_ms: int = 0

    def take_terms(self, gate: Gate) -> None:
        self.limit, self.count, self.period_ms = gate.limit, gate.rate, gate.period_ms
        self.threshold, self.reset_ms = gate.threshold, gate.reset_ms

    @property
    def is_idle(self) -> bool:
        return self.phase == CLOSED and not (self.busy or self.called or self.failures)

    @property
    def visit_ms(self) -> int | None:
        """When it has to be looked after though nobody may come any more; None: never."""
        if self.called:
            return self.since_ms + CALLED_MS + 1
        if self.busy:
            return None
        if self.phase != CLOSED or self.failures:
            return max(self.since_ms, self.ends_ms) + FORGET_MS
        return self.since_ms + window_us(self.period_ms) // 1000 + 1 if self.count else None

    def open(self, now_ms: int) -> None:
        self.phase, self.ends_ms, self.failures = OPEN, now_ms + self.reset_ms, 0


def state_of(state: LimiterState, waiting: int) -> GateState:
    return GateState(
        *(state.name, state.busy, waiting, state.phase, state.failures),
        *(state.ends_ms if state.phase == OPEN else 0, state.limit, state.count, state.period_ms),
    )


class Permit(NamedTuple):
    """What a store notes of a job at gates. `flag`: a admitted, w waiting, c called."""

    flag: str
    token: int
    place: int
    #: Where it waits or has waited.
    at: str
    #: Which it has passed.
    names: tuple[str, ...] = ()


class Waiting(NamedTuple):
    """One that waits at a gate."""

    place: int
    id: str


class LimiterStorage:
    """The limiter tables of one queue within one transaction."""

    def __init__(self, tx: QueueTransaction) -> None:
        self._tx = tx
        self._db = tx.db
        self._queue = tx.queue
        self.now_us = tx.now_us
        self.now_ms = tx.now

    def has_permits(self) -> bool:
        return self._db.execute(_ANY_PERMIT, (self._queue,)).fetchone() is not None

    def state(self, name: str) -> LimiterState:
        """A new one where there is none."""
        row = self._db.execute(_STATE, (self._queue, name)).fetchone()
        return LimiterState(name) if row is None else LimiterState(**orjson.loads(row[0]))

    def is_there(self, name: str) -> bool:
        """It is kept, and no new one."""
        return self._db.execute(_STATE, (self._queue, name)).fetchone() is not None

    def put(self, state: LimiterState) -> None:
        """Forgets one that is idle and at which nobody waits."""
        if not (state.busy or state.called):
            state.since_ms = self.now_ms
        if (at := state.visit_ms) is not None:
            self.visit(state.name, at)
        if state.is_idle and self.first(state.name) is None:
            self._db.execute(_FORGET, (self._queue, state.name))
        else:
            self._db.execute(_PUT, (self._queue, state.name, orjson.dumps(state).decode()))

    def visit(self, name: str, at_ms: int) -> None:
        """A gate is to be looked after then, and not at the time that was said before."""
        self._db.execute(_VISIT, (self._queue, name, at_ms))

    def visits(self, limit: int) -> list[str]:
        """The gates that are to be looked after now, at most so many, the earliest first."""
        return [name for (name,) in self._db.execute(_VISITS, (self._queue, self.now_ms, limit))]

    def visited(self, name: str) -> None:
        self._db.execute(_VISITED, (self._queue, name))

    def permit(self, job_id: str) -> Permit | None:
        row = self._db.execute(_PASS, (self._queue, job_id)).fetchone()
        if row is None:
            return None
        flag, token, place, at, names = orjson.loads(row[0])
        return Permit(flag, token, place, at, tuple(names))

    def set_permit(self, job_id: str, given: Permit | None) -> None:
        """None: takes it away."""
        if given is None:
            self._db.execute(_TAKE, (self._queue, job_id))
        else:
            self._db.execute(_GIVE, (self._queue, job_id, orjson.dumps([*given[:4], list(given.names)]).decode()))

    def first(self, name: str) -> Waiting | None:
        """The first that waits. Forgets those that were claimed, cancelled or purged meanwhile, by their token."""
        while True:
            row = self._db.execute(_FIRST, (self._queue, name)).fetchone()
            if row is None or row[2] == row[3]:
                return None if row is None else Waiting(row[0], row[1])
            self.wait_no_more(name, row[0])

    def wait(self, name: str, place: int, token: int, job_id: str) -> None:
        self._db.execute(_WAIT, (self._queue, name, place, token, job_id))

    def wait_no_more(self, name: str, place: int) -> None:
        self._db.execute(_UNWAIT, (self._queue, name, place))

    def new_place(self) -> int:
        [[place]] = self._db.execute(_PLACE, (self._queue,))
        self._db.execute(_TURN, (self._queue, place))
        return int(place)

    def passed(self, name: str, since_us: int) -> list[int]:
        """When jobs have passed since then, the oldest first. Forgets those before."""
        self._db.execute(_DROP, (self._queue, name, since_us))
        return [at for (at,) in self._db.execute(_PASSED, (self._queue, name))]

    def forget_passed(self, name: str) -> None:
        self._db.execute(_FORGET_PASSED, (self._queue, name))

    def note_passed(self, name: str, job_id: str, token: int) -> None:
        self._db.execute(_NOTE, (self._queue, name, self.now_us, job_id, token))

    def call(self, ids: Sequence[str]) -> None:
        """delayed -> pending, to the head, in this order."""
        tx = self._tx
        for job_id in reversed(ids):
            tx.n["head"] -= 1
            moved = self._db.execute(_CALL, (tx.n["head"], tx.now, self._queue, job_id)).rowcount
            tx.n["n_delayed"] -= moved
            tx.n["n_pending"] += moved
            tx.n["promoted"] += moved
        tx.ready = True

    def set_fire(self, job_id: str, fire_ms: int) -> None:
        """A delayed job is due then."""
        tx = self._tx
        tx.n["tail"] += 1
        self._db.execute(_FIRE, (fire_ms, tx.n["tail"], self._queue, job_id))
        tx.timer = True
