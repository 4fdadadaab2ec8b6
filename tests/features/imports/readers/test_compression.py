"""Reading gzip, bzip2, xz and zstd files."""

import bz2
import gzip
import lzma
import sys
import zlib
from collections.abc import Callable

import pytest
import zstandard

from batchq.features.imports.readers.compression import kind_of, unpacked
from batchq.features.imports.readers.rows import InputRefused, Unreadable
from tests.support.imports import ImportFolder, Reader

LINES = b"".join(b'{"n":%d,"r":"%064x"}\n' % (n, n * 7919) for n in range(2000))


COMPRESSORS: dict[str, Callable[[bytes], bytes]] = {
    "gzip": gzip.compress,
    "bzip2": bz2.compress,
    "xz": lzma.compress,
    "zstd": zstandard.compress,
}


def decompress(data: bytes, block: int = 4096) -> bytes:
    kind = kind_of(data[:16])
    return b"".join(unpacked((data[at : at + block] for at in range(0, len(data), block)), kind))


@pytest.mark.parametrize("kind", COMPRESSORS)
@pytest.mark.parametrize("block", [1, 7, 4096, 1 << 20])
def test_all_concatenated_members_are_read(kind: str, block: int) -> None:
    compress = COMPRESSORS[kind]
    data = compress(LINES[:1000]) + compress(b"") + compress(LINES[1000:5000])
    assert kind_of(data[:16]) == kind
    assert decompress(data, block) == LINES[:5000]


@pytest.mark.parametrize("kind", COMPRESSORS)
def test_truncated_data_yields_a_prefix_and_then_raises(kind: str) -> None:
    data = COMPRESSORS[kind](LINES)
    for cut in (20, len(data) // 2, len(data) - 5, len(data) - 1):
        got: list[bytes] = []
        with pytest.raises(Unreadable, match=r"cut off|damaged"):
            got.extend(unpacked(iter([data[:cut]]), kind))
        assert LINES.startswith(b"".join(got))


@pytest.mark.parametrize("kind", COMPRESSORS)
@pytest.mark.parametrize("garbage", [b"x", b"garbage behind the end", b"\x1f\x8b\x08\x00"])
def test_trailing_garbage_is_an_error(kind: str, garbage: bytes) -> None:
    """The garbage may be the start of a damaged member."""
    with pytest.raises(Unreadable):
        decompress(COMPRESSORS[kind](LINES) + garbage)


def test_trailing_zeros_after_gzip_are_ignored() -> None:
    """Tape drives and some tools pad the last block."""
    assert decompress(gzip.compress(LINES) + b"\0" * 1000, 512) == LINES


@pytest.mark.parametrize("kind", ["gzip", "bzip2", "xz"])
def test_wrong_checksum_is_an_error(kind: str) -> None:
    data = bytearray(COMPRESSORS[kind](LINES))
    offset = {"gzip": -6, "bzip2": 12, "xz": len(data) // 2}[kind]
    data[offset] ^= 0xFF
    with pytest.raises(Unreadable, match="damaged"):
        decompress(bytes(data))


@pytest.mark.slow_variants("bzip2|xz")
@pytest.mark.parametrize("kind", COMPRESSORS)
@pytest.mark.process
def test_highly_compressed_data_is_yielded_in_bounded_pieces(kind: str) -> None:
    data = COMPRESSORS[kind](bytes(48 << 20))
    sizes = [len(piece) for piece in unpacked(iter([data]), kind)]
    assert sum(sizes) == 48 << 20
    assert max(sizes) <= 256 << 10


def test_csv_that_starts_with_part_of_the_bzip2_magic_is_read_as_text(read: Reader) -> None:
    assert read.values("f.csv", b"BZh9,b\n1,2\n") == [{"BZh9": "1", "b": "2"}]


@pytest.mark.parametrize("name", ["rows.csv.gz", "rows.csv"])
@pytest.mark.parametrize("compressed", [True, False])
def test_compression_is_detected_regardless_of_the_suffix(read: Reader, name: str, compressed: bool) -> None:
    data = b"a,b\n1,2\n"
    assert read.values(name, gzip.compress(data) if compressed else data) == [{"a": "1", "b": "2"}]


@pytest.mark.gate
def test_truncated_gzip_imports_the_complete_rows_and_fails(spool: ImportFolder) -> None:
    rows = b"a,b\n" + b"".join(b"%d,%d\n" % (n, zlib.crc32(b"%d" % n)) for n in range(5000))
    data = gzip.compress(rows)
    done = spool.imported(spool.write("cut.csv.gz", data[: len(data) // 2]), "--job", "echo")
    assert done["code"] == 1
    assert done["end"] == "unreadable"
    assert "cut off" in done["err"]
    jobs = spool.jobs()
    assert 0 < len(jobs) == done["enqueued"] < 5000
    assert all(job.kwargs["b"] == str(zlib.crc32(job.kwargs["a"].encode())) for job in jobs)
    none = spool.imported(spool.write("none.csv.gz", data[:15]), "--job", "echo")
    assert (none["code"], none["rows"], none["end"]) == (1, 0, "unreadable")


def test_zstd_is_refused_with_the_remedy_by_a_python_that_lacks_it(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "compression", None)
    with pytest.raises(InputRefused, match=r"cannot read zstd.*Unpack the file"):
        decompress(zstandard.compress(LINES))
