"""Store operations on limiters and circuit breakers: admit, trip and mend."""

from __future__ import annotations

from collections.abc import Sequence

from batchq.core.gates import Admission, GateState
from batchq.core.json import orjson
from batchq.core.store import Limits
from batchq.lifecycle import Word
from batchq.spool.engine import limiter
from batchq.spool.engine.acknowledge import Acknowledgements, park
from batchq.spool.engine.database import Database, QueueTransaction
from batchq.spool.engine.limiter_storage import LimiterState, LimiterStorage, state_of
from batchq.spool.engine.rows import JobRecord, held
from batchq.spool.engine.schema import sql

#: How many gates one promote looks after.
_VISITS = 500

_ALL = sql("SELECT state FROM gate WHERE queue=? ORDER BY name")
_WAITING = sql("SELECT gate,count(*) FROM waiter WHERE queue=? GROUP BY gate")


def admit(
    tx: QueueTransaction, worker: str, admissions: Sequence[Admission], again: bool, limits: Limits
) -> list[Word]:
    storage, holds, acks = LimiterStorage(tx), held(tx, worker), Acknowledgements(tx, limits)
    words, touched = [], set[str]()
    for claim, gates in admissions:
        record: JobRecord | None = holds.get(claim.id)
        if record is None or record.attempts != claim.token:
            words.append(Word.SETTLED if again else Word.STALE)
            continue
        fire = limiter.admit(storage, claim.id, claim.token, gates, touched)
        words.append(Word.OK if fire is None else park(acks, record, fire))
    tx.n["n_active"] -= words.count(Word.PARKED) + words.count(Word.CANCELLED)
    acks.write()
    for name in sorted(touched):
        limiter.tend(storage, name)
    # New gates come as fast as jobs: old ones go as fast.
    limiter.look_after(storage, 10 + 2 * len(words))
    return words


def look_after(tx: QueueTransaction) -> None:
    """Some of those whose time has come."""
    limiter.look_after(LimiterStorage(tx), _VISITS)


def trip(tx: QueueTransaction, name: str, for_ms: int) -> None:
    limiter.trip(LimiterStorage(tx), name, for_ms)


def mend(tx: QueueTransaction, name: str) -> None:
    limiter.mend(LimiterStorage(tx), name)


def states(database: Database, queue: str) -> list[GateState]:
    waiting: dict[str, int] = dict(database.query(_WAITING, (queue,)))
    found = (LimiterState(**orjson.loads(state)) for (state,) in database.query(_ALL, (queue,)))
    return [state_of(state, waiting.get(state.name, 0)) for state in found]
