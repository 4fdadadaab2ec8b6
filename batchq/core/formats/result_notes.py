"""Stores what the JSON of a result loses: time zones, the names of enum members, and unset fields.

The notes are entries such as `-result.start:@Europe/Berlin`, as in a row's `typed` field. They follow the result as
whitespace, so that it remains one JSON value for every reader, in any language and any release. Their JSON list is
compressed with zlib, and written with a space for each 0 bit and a tab for each 1 bit.
"""

import zlib
from collections.abc import Sequence

from batchq.core.formats.record import MEMBER_MARK
from batchq.core.util.json import orjson

#: The start of each path in the notes.
RESULT_PATH = "result"

_TO_WHITESPACE, _TO_BITS = bytes.maketrans(b"01", b" \t"), bytes.maketrans(b" \t", b"01")


def pack_notes(notes: Sequence[str]) -> bytes:
    if not notes:
        return b""
    data = zlib.compress(orjson.dumps(notes))
    return f"{int.from_bytes(data):0{8 * len(data)}b}".encode().translate(_TO_WHITESPACE)


def unpack_notes(whitespace: bytes) -> list[str]:
    """Return the notes that `pack_notes` has written. Raises ValueError if they are damaged."""
    if not whitespace:
        return []
    try:
        data = int(whitespace.translate(_TO_BITS), 2).to_bytes(len(whitespace) // 8)
        notes: list[str] = orjson.loads(zlib.decompress(data))
    except (OverflowError, zlib.error) as error:
        raise ValueError(f"result: its notes are damaged: {error}") from None
    return notes


def size_without_notes(result: bytes) -> int:
    """Return the size that counts towards every limit on results."""
    return len(result.rstrip())


def moved(note: str, whole: str, suffix: str = "") -> str:
    """Return a note for a result that has become the part of another value at the path `whole + suffix`."""
    where, _, fact = note.rpartition(":")
    if fact.startswith(MEMBER_MARK):
        # Members are listed once for the whole value.
        return f"-{whole}:{fact}"
    return f"-{whole}{suffix}{where.removeprefix(f'-{RESULT_PATH}')}:{fact}"
