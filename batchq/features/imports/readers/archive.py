"""Zip archives, including xlsx workbooks. The limits are checked before anything is unpacked."""

import io
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import BinaryIO

from batchq.features.imports.readers.rows import InputRefused, Unreadable, listed, shorten

MAX_DIRECTORY = 1 << 20
MAX_UNPACKED = 16 << 30
#: An archive that unpacks to more than SMALL may grow by at most this factor.
MAX_RATIO = 200
SMALL = 64 << 20

_TABLES = (".csv", ".tsv", ".tab", ".ndjson", ".jsonl", ".json", ".xlsx", ".parquet")
_ERRORS = (zipfile.BadZipFile, zlib.error, OSError, EOFError, ValueError, NotImplementedError)


class _BoundedFile(io.FileIO):
    """zipfile loads the whole directory with one read, before the number of entries can be checked."""

    def read(self, size: int | None = -1, /) -> bytes:
        if size is not None and size > MAX_DIRECTORY:
            raise InputRefused(
                "The archive's list of files exceeds the limit of 1 MiB. Unpack the table and import it."
            )
        return super().read(size)


def open_archive(file: BinaryIO, size: int) -> zipfile.ZipFile:
    """Open an archive of `size` bytes. Raises InputRefused if it is damaged or exceeds a limit."""
    try:
        archive = zipfile.ZipFile(_BoundedFile(file.fileno(), closefd=False))
    except _ERRORS as error:
        raise InputRefused(
            f"The zip or xlsx file is damaged or incomplete ({shorten(str(error))}). Save it again."
        ) from error
    members = archive.infolist()
    # zipfile never returns more than the declared size.
    unpacked = sum(member.file_size for member in members)
    if unpacked > min(MAX_UNPACKED, max(SMALL, MAX_RATIO * size)):
        raise InputRefused(
            f"The archive unpacks to {unpacked:,} bytes. The limits are {MAX_UNPACKED >> 30} GiB and {MAX_RATIO} times "
            "its size. Unpack it, or save it as CSV."
        )
    if any(member.flag_bits & 1 for member in members):
        raise InputRefused("The archive is encrypted. Unpack it first.")
    # zipfile does not bound its memory with the other methods.
    if any(member.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED) for member in members):
        raise InputRefused("The archive uses a compression method other than Deflate. Unpack it first.")
    return archive


def only_input(archive: zipfile.ZipFile) -> zipfile.ZipInfo:
    """Return the only data file, ignoring hidden files and documentation. Raises InputRefused."""
    if "mimetype" in archive.namelist():
        raise InputRefused("OpenDocument files are not supported. Save the sheet as xlsx or CSV.")
    files = [
        member
        for member in archive.infolist()
        if not member.filename.endswith("/") and not PurePosixPath(member.filename).name.startswith(".")
    ]
    tables = [member for member in files if member.filename.lower().endswith(_TABLES)]
    if not tables:
        tables = files
    if len(tables) != 1:
        names = listed(member.filename for member in tables) or "no files"
        raise InputRefused(f"A zip archive must contain one table, but this one has {names}. Unpack it first.")
    return tables[0]


def member_blocks(archive: zipfile.ZipFile, name: str, size: int) -> Iterator[bytes]:
    """Yield a file of the archive in blocks. Raises Unreadable if it is damaged."""
    try:
        with archive.open(name) as member:
            while block := member.read(size):
                yield block
    except _ERRORS as error:
        raise Unreadable(f"the zip data is damaged ({shorten(str(error))})") from error
