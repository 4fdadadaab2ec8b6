"""Store operations on limiters and circuit breakers: admit, trip and mend."""

from __future__ import annotations

from collections.abc import Sequence

from batchq import gates
from batchq.gates import Admission, GateState
from batchq.jsons import orjson
from batchq.lifecycle import Word
from batchq.spool.disk.database import FileDatabase, QueueTransaction
from batchq.spool.engine.acknowledge import Acknowledgements, park
from batchq.spool.engine.limiter_storage import Hall
from batchq.spool.engine.rows import JobRecord, held
from batchq.spool.engine.schema import sql
from batchq.store import Limits

#: How many gates one promote looks after.
_VISITS = 500

_ALL = sql("SELECT state FROM gate WHERE queue=? ORDER BY name")
_WAITING = sql("SELECT gate,count(*) FROM waiter WHERE queue=? GROUP BY gate")


def admit(
    tx: QueueTransaction, worker: str, admissions: Sequence[Admission], again: bool, limits: Limits
) -> list[Word]:
    hall, holds, acks = Hall(tx), held(tx, worker), Acknowledgements(tx, limits)
    words, touched = [], set[str]()
    for claim, doors in admissions:
        record: JobRecord | None = holds.get(claim.id)
        if record is None or record.attempts != claim.token:
            words.append(Word.SETTLED if again else Word.STALE)
            continue
        fire = gates.admit(hall, claim.id, claim.token, doors, touched)
        words.append(Word.OK if fire is None else park(acks, record, fire))
    tx.n["n_active"] -= words.count(Word.PARKED) + words.count(Word.CANCELLED)
    acks.write()
    for name in sorted(touched):
        gates.tend(hall, name)
    # New gates come as fast as jobs: old ones go as fast.
    gates.look_after(hall, 10 + 2 * len(words))
    return words


def look_after(tx: QueueTransaction) -> None:
    """Some of those whose time has come."""
    gates.look_after(Hall(tx), _VISITS)


def trip(tx: QueueTransaction, name: str, for_ms: int) -> None:
    gates.trip(Hall(tx), name, for_ms)


def mend(tx: QueueTransaction, name: str) -> None:
    gates.mend(Hall(tx), name)


def states(database: FileDatabase, queue: str) -> list[GateState]:
    waiting: dict[str, int] = dict(database.look(_WAITING, (queue,)))
    doors = (gates.Door(**orjson.loads(state)) for (state,) in database.look(_ALL, (queue,)))
    return [gates.state_of(door, waiting.get(door.name, 0)) for door in doors]
