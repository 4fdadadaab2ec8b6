"""The stored form of a job's durable steps and signals, called its journal. `batchq.features.steps` interprets it.

A journal is a list of entries that only grows. An entry is a JSON object with a `kind`, a newline, and a JSON value
or nothing. The store puts its time and a space in front of each, and never parses one.
"""

import os
import re
from collections.abc import Sequence
from contextvars import ContextVar
from hashlib import sha256
from typing import Any, NamedTuple

from batchq.core.formats import payload
from batchq.core.formats.states import ResultCode
from batchq.core.util.clock import MAX_FIRE_MS
from batchq.core.util.json import orjson
from batchq.core.util.scalars import plain_value
from batchq.core.util.stored_names import name_part
from batchq.core.util.text import utf8
from batchq.errors import ConfigError, SignalRefused

MAX_NAME_CHARS = 200
#: The limits of one job's steps, sleeps and waits: their number, the size of one value, and the size of all values.
MAX_STEPS, MAX_STEP_BYTES, MAX_STEPS_BYTES = 5000, 256 << 10, 8 << 20
#: The same for its signals.
MAX_SIGNALS, MAX_SIGNAL_BYTES, MAX_SIGNALS_BYTES = 1000, 64 << 10, 4 << 20
#: The due time of a job that waits without a timeout. It leaves room for the clocks of two stores to differ.
NEVER_MS = MAX_FIRE_MS - 30 * 86_400_000

#: The entry that `expedite` adds to the journal of a suspended job.
RUN_NOW = b'{"kind":"run_now"}\n'
#: The entry that discards all earlier steps. `requeue` starts a completed job's new journal with it.
RESTART = b'{"kind":"restart"}\n'
#: The entry of a requeue that keeps all steps.
CONTINUE = b'{"kind":"continue"}\n'
#: The entry that `cancel` adds for a job that compensates. It is a signal whose name no sender can use.
CANCEL = b'{"kind":"signal","name":"","key":""}\n'
#: The keys of this many signals outlast `continue_as_new`.
KEPT_SIGNAL_KEYS = 500

_CHILD_SIGNAL = re.compile(r"job ([\w.-]+)/([0-9a-f-]{36})")

#: The key of the step whose function is running in this thread or task, and its job.
running_step: ContextVar[tuple[Any, object] | None] = ContextVar("batchq.running_step", default=None)


class Suspension(NamedTuple):
    """Why a job has left its worker in the middle of its steps."""

    #: When it resumes at the latest, by the store's clock.
    until_ms: int
    #: The names of the signals that resume it earlier.
    signals: tuple[str, ...] = ()
    #: The key of the newest signal that the worker has read. If the store has a newer one, the job resumes at once.
    last_signal: str = ""
    #: Whether the attempt has run a step successfully, which makes it a success for a breaker.
    has_completed_step: bool = False
    #: The length of the journal that the worker has read, or 0. If the store has more, the job resumes at once.
    length: int = 0
    #: Whether the handler lacks `durable=True`, so that its job can expire during any sleep or wait.
    may_expire: bool = False

    @property
    def keeps_deadline(self) -> bool:
        """A durable job can still expire only if it may wait forever."""
        return self.may_expire or (is_never(self.until_ms) and not any(map(child_of, self.signals)))


class Continuation(NamedTuple):
    """The next run of a job that has called `continue_as_new`."""

    row: bytes
    #: The new journal, with times. The store adds the signals that follow the first `length` entries of the old one.
    entries: Sequence[bytes]
    length: int


class NewSteps(NamedTuple):
    """Entries from the worker that holds a job."""

    worker: str
    token: int
    entries: Sequence[bytes]
    #: Whether these may be the first entries of this attempt. The store then marks the job and resets its attempts.
    is_first: bool = True
    #: With `is_first`, the store also marks the job as one that compensates when it is cancelled.
    compensates: bool = False


class NewSignal(NamedTuple):
    name: str
    #: 16 hexadecimal digits. A job accepts each key once. Empty for the end of a child, which any stored job accepts,
    #: and which does not count towards its limits.
    key: str
    entry: bytes


class Appended(NamedTuple):
    """The result of `Store.append_steps`, with the journal's new length and the time of the new entries."""

    code: ResultCode
    length: int = 0
    now_ms: int = 0


class JournalPart(NamedTuple):
    """The last entries of a journal, and the store's time when they were read."""

    now_ms: int
    entries: list[bytes]


class JournalCopy(NamedTuple):
    """A journal that moves to another store with its job."""

    entries: tuple[bytes, ...]
    #: The total size of the signals and their keys, separated by spaces.
    signals: str
    #: See `pack_waits`.
    waits: str


def is_never(at_ms: int) -> bool:
    """Return whether a time is `NEVER_MS`, which may have been converted from another store's clock."""
    return at_ms >= NEVER_MS - (MAX_FIRE_MS - NEVER_MS)


def check_name(name: object, what: str) -> str:
    """Return a valid name of a step or a signal. Raises ConfigError."""
    if isinstance(name := plain_value(name), str) and 0 < len(name) <= MAX_NAME_CHARS and name.isprintable():
        return name
    raise ConfigError(f"{what}: expected a name of 1 to {MAX_NAME_CHARS} printable characters, found {name!r:.100}")


def child_signal(queue: str, job_id: str) -> str:
    """Return the name of the signal that reports the end of a child."""
    return f"job {queue}/{job_id}"


def child_of(signal: str) -> tuple[str, str] | None:
    """Return the queue and the job id in a name from `child_signal`, or None for another name."""
    return (match[1], match[2]) if (match := _CHILD_SIGNAL.fullmatch(signal)) else None


def pack_entry(kind: str, value: bytes = b"", **fields: object) -> bytes:
    return b"%b\n%b" % (orjson.dumps({"kind": kind, **fields}), value)


def pack_step(kind: str, name: str, number: int, duration_ms: int, value: bytes) -> bytes:
    """Pack the result or the failure of a step, faster than `pack_entry` does."""
    return b"%b\n%b" % (orjson.dumps({"kind": kind, "name": name, "number": number, "duration": duration_ms}), value)


def requeue_entry(steps: object) -> bytes:
    """Return the entry for the `steps` option of a requeue. Raises ConfigError."""
    if steps not in (None, "keep", "discard"):
        raise ConfigError(f'steps: expected "keep" or "discard", found {steps!r:.100}')
    if steps is None:
        return b""
    return CONTINUE if steps == "keep" else RESTART


def stamp_entry(entry: bytes, now_ms: int) -> bytes:
    return b"%d %b" % (now_ms, entry)


def parse_entry(stored: bytes) -> tuple[int, dict[str, Any], bytes]:
    """Return an entry's time, its fields and its value as JSON. Raises ValueError."""
    time, _, entry = stored.partition(b" ")
    head, _, value = entry.partition(b"\n")
    if type(fields := orjson.loads(head)) is not dict:
        raise ValueError("expected a JSON object")
    return int(time), fields, value


def new_signal(name: str, value: object, idempotency_key: str | None) -> NewSignal:
    """Return a signal in its stored form. Raises ConfigError for an invalid argument."""
    name, idempotency_key = check_name(name, "signal"), name_part(idempotency_key, "idempotency_key")
    if idempotency_key is not None and not (isinstance(idempotency_key, str) and idempotency_key):
        raise ConfigError(f"idempotency_key: expected a string that is not empty, found {idempotency_key!r:.100}")
    try:
        data = payload.pack(value, "value")
    except (TypeError, ValueError) as error:
        raise ConfigError(f"Signal {name!r}: {payload.plain_message(error)}") from None
    if len(data) > MAX_SIGNAL_BYTES:
        raise ConfigError(
            f"Signal {name!r}: the value takes {len(data)} bytes, but the limit is {MAX_SIGNAL_BYTES}. "
            "Store the data elsewhere and send a reference."
        )
    digest = os.urandom(8) if idempotency_key is None else sha256(utf8(f"{name}\n{idempotency_key}").encode()).digest()
    key = digest[:8].hex()
    return NewSignal(name, key, pack_entry("signal", data, name=name, key=key))


def refusal_of_signal(job_id: str, where: str, name: str, code: ResultCode) -> SignalRefused:
    """Return the error for a signal that the store did not accept. `where` names the queues that were searched."""
    start = f"The signal {name!r} was not sent, because job {job_id}"
    if code is ResultCode.FINISHED:
        return SignalRefused(f"{start} has ended.", "finished")
    if code is ResultCode.REFUSED:
        limits = f"{MAX_SIGNALS} signals or {MAX_SIGNALS_BYTES} bytes of them"
        return SignalRefused(f"{start} has reached the limit of {limits}.", "limit")
    why = "It was never enqueued, it still waits in a fallback spool or an outbox, or it has ended and is forgotten."
    return SignalRefused(f"{start} is not in {where}. {why}", "unknown")


def pack_waits(token: int, signals: Sequence[str]) -> str:
    """Return what a store keeps of a suspension. It applies until the job is claimed again."""
    return "".join(f"{line}\n" for line in (token, *signals))


def parse_waits(stored: str, token: int) -> tuple[str, ...] | None:
    """Return the signals that a delayed job waits for, or None if it is not suspended."""
    first, *signals = stored.removesuffix("\n").split("\n")
    return tuple(signals) if first == str(token) else None
