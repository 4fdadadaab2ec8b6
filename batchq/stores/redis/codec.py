"""Encodes script arguments and decodes script replies. Attempt metadata is encoded in `notes`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, TypeVar

from batchq.core.gates import OPEN, Gate, GateState
from batchq.core.store import MAX_BYTES, MAX_JOBS
from batchq.errors import ConfigError, QueueFull
from batchq.job import Buried, Claim, Completed, Lost, NewJob, Outcome, Released, Retried, Snoozed
from batchq.lifecycle import Word
from batchq.stores.redis.executor import Reply
from batchq.stores.redis.notes import apart, part, read_note, shorten
from batchq.stores.redis.scripts import Arg
from batchq.tally import full, over

_T = TypeVar("_T")

#: Bytes that an id and the numbers beside it take at most in a call.
ROOM = 300

#: Words as the scripts answer them.
WORDS = {word.value.encode(): word for word in Word}


def _complete(out: Completed) -> list[Arg]:
    return [out.claim.id, out.claim.token, b"%d %b" % (out.keep_ms, out.result) if out.keep_ms > 0 else b""]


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


#: Which script settles which outcome, the arguments of one, and how many bytes these take at most.
OUTCOMES: dict[type, tuple[str, Callable[[Any], list[Arg]], Callable[[Any], int]]] = {
    Completed: ("complete", _complete, _result_bytes),
    Retried: ("retry", _retry, error_bytes),
    Buried: ("bury", _bury, error_bytes),
    Snoozed: ("snooze", _snooze, _no_bytes),
    Released: ("release", _release, error_bytes),
}


def chunked(items: Sequence[_T], weigh: Callable[[_T], int]) -> Iterator[list[_T]]:
    """Splits what one step can't carry: at most MAX_JOBS and MAX_BYTES, or one larger job."""
    chunk: list[_T] = []
    size = 0
    for item in items:
        weight = weigh(item)
        if chunk and (len(chunk) >= MAX_JOBS or size + weight > MAX_BYTES):
            yield chunk
            chunk, size = [], 0
        chunk.append(item)
        size += weight
    if chunk:
        yield chunk


class OutcomeCall(NamedTuple):
    """A script that settles outcomes of one kind."""

    name: str
    #: Where they stand among all.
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
        # Each release goes to the head: the last chunk first, or the batch would not keep its order.
        for chunk in reversed(chunks) if name == "release" else chunks:
            some = [outcomes[place] for place in chunk]
            calls.append(
                OutcomeCall(script_name(name, some, gates=gates), chunk, [arg for out in some for arg in pack(out)])
            )
    return calls


def claim_args(worker: str, want: int, held: int) -> list[Arg]:
    return [worker, min(want, MAX_JOBS), held]


def read_enqueued(queue: str, jobs: Sequence[NewJob], answer: Reply, max_pending: int = 0) -> list[Word]:
    """The answer of the script: a word a job. Raises ConfigError for a fire-time that is too late and for a batch that
    takes no jobs, QueueFull."""
    if answer[0] == b"again":
        return [Word.AGAIN] * len(jobs)
    if answer[0] == b"late":
        late = jobs[answer[1] - 1].id
        raise ConfigError(
            f"delay: job {late} would run after 7 September 2039, the latest fire-time there is; give an earlier"
        )
    if answer[0] == b"full":
        raise QueueFull(full(queue, answer[1], max_pending))
    if answer[0] == b"over":
        raise ConfigError(over(answer[1].decode(), queue))
    words = [Word.OK] * len(jobs)
    for place in answer[1:]:
        words[place - 1] = Word.KNOWN
    return words


def script_name(name: str, outcomes: Sequence[Any], *, gates: bool) -> str:
    """The script of a move: one that looks after gates, where a claim may hold places at some, or has waited there."""
    meets = gates and any(out.claim.gated or out.claim.forgiven for out in outcomes)
    return f"gated/{name}" if meets else name


def gate_terms(gate: Gate) -> str:
    name, limit, count, period_ms, threshold, reset_ms = gate
    return f"{name}\t{limit} {count} {period_ms} {threshold} {reset_ms}"


def read_gate(name: str, words: list[str], waiting: int) -> GateState:
    """The layout is in lua/include/gate.lua."""
    busy, _, _, failures, ends, limit, count, period, *_ = map(int, words[1:])
    return GateState(name, busy, waiting, words[0], failures, ends if words[0] == OPEN else 0, limit, count, period)


def read_words(reply: Reply) -> list[Word]:
    return [WORDS[word] for word in reply]


def ready_ms(row: dict[str, Any], since: int) -> int:
    """Since when a job is ready: it came, was due, or, by its note, was retried, put off or requeued."""
    return max(int(row["t"]), int(row.get("at", 0)), since)


def read_claims(queue: str, flat: Sequence[Any]) -> tuple[Claim, ...]:
    """id, token, row, note, ... as claims."""
    out = []
    for job_id, token, row, note in zip(flat[::4], flat[1::4], flat[2::4], flat[3::4], strict=True):
        if note or row[:1] != b"{":
            row, note = apart(row, note)
            forgiven, crashes, lost = read_note(note)[:3]
            out.append(Claim(queue, job_id.decode(), int(token), row, forgiven, crashes, lost))
        else:
            out.append(Claim(queue, job_id.decode(), int(token), row))
    return tuple(out)
