"""Encodes script arguments and decodes script replies. Attempt metadata is encoded in `notes`."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from batchq.core.chunks import chunked
from batchq.core.gates import OPEN, Gate, GateState
from batchq.core.json import orjson
from batchq.core.policy import Results
from batchq.core.store import MAX_JOBS
from batchq.errors import ConfigError, QueueFull
from batchq.job import Buried, Claim, Completed, Lost, NewJob, Outcome, Released, Retried, Snoozed
from batchq.lifecycle import Word
from batchq.stores.redis.executor import Reply
from batchq.stores.redis.notes import apart, part, read_note, shorten
from batchq.stores.redis.scripts import Arg
from batchq.tally import BatchStats, full, over, unpack

#: The start of the year 9999. Later stored times are damaged and could not be displayed.
_MAX_MS = 253_370_764_800_000
_GATE = re.compile(rb"(?:closed|open|probing)(?: \d{1,19}){10}")
_BATCH = re.compile(rb'(?:\d+ ){4}(?:\d ){3}\d+ \d+\n".*\n.*\n.*')

#: Upper bound on the bytes that an id and its numeric arguments add to a call.
ROOM = 300

#: Result codes, by their spelling in script replies.
WORDS = {word.value.encode(): word for word in Word}


def _complete(out: Completed) -> list[Arg]:
    kept = b"%d %b" % (max(0, out.keep_ms), out.result) if out.keep_ms > 0 or out.result else b""
    return [out.claim.id, out.claim.token, kept]


def _retry(out: Retried) -> list[Arg]:
    return [
        out.claim.id,
        out.claim.token,
        out.delay_ms,
        out.max_attempts,
        out.cause,
        out.max_crashes,
        part(out.error, out.claim.row),
    ]


def _bury(out: Buried) -> list[Arg]:
    return [out.claim.id, out.claim.token, out.reason, shorten(out.error, out.claim.row)]


def _snooze(out: Snoozed) -> list[Arg]:
    return [out.claim.id, out.claim.token, out.delay_ms]


def _release(out: Released) -> list[Arg]:
    return [out.claim.id, out.claim.token, shorten(out.error, out.claim.row)]


def lost_args(out: Lost) -> list[Arg]:
    return [out.claim.id, out.claim.token, out.delay_ms, out.max_lost, shorten(out.error, out.claim.row)]


def _result_bytes(out: Completed) -> int:
    return ROOM + len(out.result)


def error_bytes(out: Retried | Buried | Released | Lost) -> int:
    return ROOM + len(out.error)


def _no_bytes(out: Snoozed) -> int:
    return ROOM


#: For each outcome: its script, a function that encodes it, and a function that bounds its size.
OUTCOMES: dict[type, tuple[str, Callable[[Any], list[Arg]], Callable[[Any], int]]] = {
    Completed: ("complete", _complete, _result_bytes),
    Retried: ("retry", _retry, error_bytes),
    Buried: ("bury", _bury, error_bytes),
    Snoozed: ("snooze", _snooze, _no_bytes),
    Released: ("release", _release, error_bytes),
}


class OutcomeCall(NamedTuple):
    """A script call that records outcomes of one kind."""

    name: str
    #: Their indexes in the caller's list.
    places: list[int]
    argv: list[Arg]


def outcome_calls(outcomes: Sequence[Outcome], *, gates: bool) -> list[OutcomeCall]:
    by_kind: dict[type, list[int]] = {}
    for place, out in enumerate(outcomes):
        by_kind.setdefault(type(out), []).append(place)
    calls = []
    for kind, places in by_kind.items():
        name, pack, weigh = OUTCOMES[kind]
        chunks = list(chunked(places, lambda place, weigh=weigh: weigh(outcomes[place])))  # type: ignore[misc]
        # A release pushes to the head of the queue, so send the last chunk first to keep the order.
        for chunk in reversed(chunks) if name == "release" else chunks:
            some = [outcomes[place] for place in chunk]
            calls.append(
                OutcomeCall(script_name(name, some, gates=gates), chunk, [arg for out in some for arg in pack(out)])
            )
    return calls


def claim_args(worker: str, want: int, held: int) -> list[Arg]:
    return [worker, min(want, MAX_JOBS), held]


def read_enqueued(queue: str, jobs: Sequence[NewJob], answer: Reply, max_pending: int = 0) -> list[Word]:
    """Return a result code per job.

    Raises QueueFull, or ConfigError if a job is scheduled too late or its batch accepts no jobs.
    """
    if isinstance(duplicates := answer[-1], list):
        holders = {
            jobs[place - 1].id: text(holder)
            for place, holder in zip(duplicates[::2], duplicates[1::2], strict=True)
            if place <= len(jobs)
        }
        return Results(read_enqueued(queue, jobs, answer[:-1] + duplicates[::2]), holders)
    if answer[0] == b"again":
        return [Word.AGAIN] * len(jobs)
    if answer[0] == b"late":
        late = jobs[answer[1] - 1].id
        raise ConfigError(
            f"delay: job {late} would run after 7 September 2039, the latest supported time; choose an earlier time"
        )
    if answer[0] == b"full":
        raise QueueFull(full(queue, answer[1], max_pending))
    if answer[0] == b"damaged":
        raise ConfigError(f"The record of batch {text(answer[1])} on queue {queue} is damaged. Start a new batch.")
    if answer[0] == b"over":
        raise ConfigError(over(answer[1].decode(), queue))
    words = [Word.OK] * len(jobs)
    for place in answer[1:]:
        words[place - 1] = Word.KNOWN
    return words


def read_requeued(ids: Sequence[str], reply: Reply) -> list[Word]:
    return Results(
        [Word.DUPLICATE if isinstance(word, list) else WORDS[word] for word in reply],
        {job_id: text(word[0]) for job_id, word in zip(ids, reply, strict=True) if isinstance(word, list)},
    )


def script_name(name: str, outcomes: Sequence[Any], *, gates: bool) -> str:
    """Choose the gated variant of a script if a job may hold a permit or have waited for one."""
    meets = gates and any(out.claim.gated or out.claim.forgiven for out in outcomes)
    return f"gated/{name}" if meets else name


def gate_terms(gate: Gate) -> str:
    name, limit, count, period_ms, threshold, reset_ms = gate
    return f"{name}\t{limit} {count} {period_ms} {threshold} {reset_ms}"


def text(stored: bytes) -> str:
    return stored.decode(errors="replace")


def integer(stored: bytes | None) -> int:
    """Decode a stored integer. A missing or damaged one is 0."""
    try:
        return int(stored) if stored and len(stored) <= 18 else 0
    except ValueError:
        return 0


def score_ms(score: bytes | float, per_ms: int = 1) -> int:
    """Decode a sorted-set score as a time, clamped to the range that can be displayed."""
    return int(max(0, min(float(score), _MAX_MS * per_ms))) // per_ms


def json_or_none(stored: bytes | None) -> Any:
    try:
        return orjson.loads(stored) if stored else None
    except ValueError:
        return None


def read_row(stored: bytes) -> dict[str, Any]:
    """Return the valid fields of a serialized job, for display. `job` and `t` are always present."""
    row: dict[str, Any] = {"job": "?", "t": 0}
    found = json_or_none(stored)
    if isinstance(found, dict):
        for name, kind in (
            ("job", str),
            ("args", list),
            ("kwargs", dict),
            ("policy", dict),
            ("metadata", dict),
            ("typed", list),
        ):
            if isinstance(found.get(name), kind):
                row[name] = found[name]
        for name in ("t", "at", "max", "timeout", "keep"):
            value = found.get(name)
            if type(value) is int and value >= 0 and (value <= _MAX_MS or name not in ("t", "at")):
                row[name] = value
    return row


def read_batch(batch_id: str, queue: str, record: bytes | None) -> BatchStats | None:
    """Decode a batch record. Returns None if it is missing or damaged."""
    try:
        return unpack(batch_id, queue, record) if record and _BATCH.fullmatch(record) else None
    except ValueError:
        return None


def gate_fields(record: bytes) -> list[str]:
    """Split a gate record. A damaged one reads as a closed gate, as it does in the scripts."""
    return record.decode().split() if _GATE.fullmatch(record) else ["closed", *["0"] * 10]


def read_gate(name: str, words: list[str], waiting: int) -> GateState:
    """The layout is in lua/include/gate.lua."""
    busy, _, _, failures, ends, limit, count, period, *_ = map(int, words[1:])
    return GateState(name, busy, waiting, words[0], failures, ends if words[0] == OPEN else 0, limit, count, period)


def read_words(reply: Reply) -> list[Word]:
    return [WORDS[word] for word in reply]


def ready_ms(row: dict[str, Any], since: int) -> int:
    """Return when the job became ready: the latest of its enqueue, scheduled and retry times."""
    return max(int(row["t"]), int(row.get("at", 0)), min(since, _MAX_MS))


def read_claims(queue: str, flat: Sequence[Any]) -> tuple[Claim, ...]:
    """Decode a flat reply with an id, token, row and note per job."""
    out = []
    for job_id, token, row, note in zip(flat[::4], flat[1::4], flat[2::4], flat[3::4], strict=True):
        if not note and row[:1] == b"{":
            out.append(Claim(queue, job_id.decode(), int(token), row))
        else:
            out.append(_claim_with_note(queue, job_id.decode(), int(token), row, note))
    return tuple(out)


def _claim_with_note(queue: str, job_id: str, token: int, row: bytes, stored: bytes | list[bytes]) -> Claim:
    if isinstance(stored, list):
        row, field = apart(row, None)[0], stored[0].decode()
    else:
        row, stored = apart(row, stored)
        note = read_note(stored)
        if not note.damaged and note.forgiven < token:
            return Claim(queue, job_id, token, row, note.forgiven, note.crashes, note.lost)
        field = "notes" if note.damaged else "attempts"
    return Claim(queue, job_id, token, row, damage=f'the stored "{field}" value was invalid')
