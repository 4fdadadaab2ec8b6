"""Importing compressed files that are damaged or misnamed, and empty files."""

import gzip
import os
from collections.abc import Callable

import pytest

from tests.support.imports import ImportFolder, spool

__all__ = ["spool"]

ROWS = b"".join(b'{"n": %d}\n' % n for n in range(2000))


def flip_bit(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


#: Case -> (file name, function that alters the gzip data, minimum jobs, maximum jobs, exit code).
ARCHIVES: dict[str, tuple[str, Callable[[bytes], bytes], int, int, int]] = {
    "three members": ("a.ndjson.gz", lambda compressed: compressed * 3, 6000, 6000, 0),
    "truncated": ("a.ndjson.gz", lambda compressed: compressed[: len(compressed) // 2], 1, 1999, 1),
    "truncated trailer": ("a.ndjson.gz", lambda compressed: compressed[:-4], 0, 2000, 1),
    "wrong checksum": ("a.ndjson.gz", lambda compressed: flip_bit(compressed, len(compressed) - 6), 0, 2000, 1),
    "flipped bit": ("a.ndjson.gz", lambda compressed: flip_bit(compressed, len(compressed) // 2), 0, 1999, 1),
    "trailing garbage": ("a.ndjson.gz", lambda compressed: compressed + b"and more", 0, 2000, 1),
    "uncompressed with a .gz suffix": ("a.ndjson.gz", lambda compressed: ROWS, 2000, 2000, 0),
    "compressed without a .gz suffix": ("a.ndjson", lambda compressed: compressed, 2000, 2000, 0),
    "empty file": ("a.ndjson.gz", lambda compressed: b"", 0, 0, 0),
}


@pytest.mark.gate
@pytest.mark.parametrize("kind", ARCHIVES)
def test_gzip_file_is_read_completely_or_reported_as_damaged(spool: ImportFolder, kind: str) -> None:
    name, make, minimum, maximum, code = ARCHIVES[kind]
    done = spool.imported(spool.write(name, make(gzip.compress(ROWS))), "--job", "echo")
    assert done["code"] == code, done
    found = spool.jobs()
    assert minimum <= len(found) <= maximum
    assert len(found) == done["enqueued"]
    # Damaged data never becomes a row.
    assert [job.kwargs["n"] for job in found] == [n % 2000 for n in range(len(found))]
    if code:
        assert done["end"] == "unreadable"
        assert any(word in done["err"] for word in ("cut off", "damaged", "unexpected bytes")), done["err"]


@pytest.mark.process
def test_empty_input_succeeds_but_input_with_only_invalid_rows_fails(spool: ImportFolder) -> None:
    empty = {"empty.ndjson": b"", "bom.ndjson": b"\xef\xbb\xbf", "newline.csv": b"\n", "header.csv": b"a,b"}
    for name, data in empty.items():
        assert "0 jobs enqueued" in spool.run("import", spool.write(name, data), "--job", "echo").ended(0).out
    for path in (os.devnull, "-"):
        ran = spool.run("import", path, "--job", "echo", "--format", "ndjson", "--rejects", "r.ndjson")
        assert "0 jobs enqueued" in ran.ended(0).out
    ran = spool.run("import", spool.write("broken.ndjson", b"{\n[1\n7\n"), "--job", "echo").ended(1, "line 1", "line 3")
    assert "0 jobs enqueued" in ran.out
    assert spool.jobs() == []
