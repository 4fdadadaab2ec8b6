"""The stored form of a job's cursor and progress: the line `<sequence> <token> <worker>`, then a JSON object."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from batchq.core.util.json import orjson

MAX_CURSOR_BYTES = 16 * 1024
MAX_MESSAGE_CHARS = 200


class Progress(NamedTuple):
    """What a handler last reported with `current_job().progress()`."""

    done: float
    total: float | None = None
    message: str = ""

    @property
    def fraction(self) -> float | None:
        """A value from 0 to 1, or None without a total."""
        return min(1.0, self.done / self.total) if self.total else None

    def __str__(self) -> str:
        amount = f"{self.done:.15g}"
        if self.total:
            amount = f"{min(100, self.done * 100 // self.total):.0f}% ({amount}/{self.total:.15g})"
        return f"{amount} {self.message}".rstrip()


class Checkpoint(NamedTuple):
    cursor: Any = None
    progress: Progress | None = None


_NONE = Checkpoint()


def pack_checkpoint(enqueued_ms: int, cursor: bytes, progress: Progress | None, logs: Sequence[str] = ()) -> bytes:
    """Return the JSON object of a checkpoint.

    `cursor` is already JSON. `logs` are the latest lines of the running attempt.
    """
    data = b'{"t":%d,"progress":%b,"cursor":%b' % (enqueued_ms, orjson.dumps(progress and [*progress]), cursor)
    return b'%b,"logs":%b}' % (data, orjson.dumps(logs)) if logs else data + b"}"


def parse_logs(record: bytes, enqueued_ms: int, token: int) -> tuple[str, ...]:
    """Return the log lines that the attempt with this token has saved."""
    head, _, data = record.partition(b"\n")
    try:
        fields = orjson.loads(data)
        is_own = int(head.split()[1]) == token and fields["t"] == enqueued_ms
        return tuple(map(str, fields["logs"])) if is_own else ()
    except ValueError, LookupError, TypeError:
        return ()


def parse_checkpoint(record: bytes | None, enqueued_ms: int | None = None) -> Checkpoint:
    """Return the cursor and the progress in a stored record.

    A damaged record reads as empty. So does that of an earlier job with the same id, which 0.1.0 may have left.
    """
    if not record:
        return _NONE
    try:
        fields = orjson.loads(record.partition(b"\n")[2])
    except ValueError:
        return _NONE
    if type(fields) is not dict or enqueued_ms not in (None, fields.get("t")):
        return _NONE
    match fields.get("progress"):
        case [int() | float() as done, int() | float() | None as total, str() as message]:
            return Checkpoint(fields.get("cursor"), Progress(done, total, message))
    return Checkpoint(fields.get("cursor"))
