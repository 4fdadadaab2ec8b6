"""Keeps large values in the `blobs` folder, so that the store holds only the names of their files.

A file is written once, and synced before anything refers to it. Its name starts with the `store_key` of its writer.
"""

import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from batchq.core.util.files import write_durably
from batchq.host import native

if TYPE_CHECKING:
    from batchq.core.settings.config import Settings

#: JSON never escapes these characters, so a name can be found in any stored text.
NAME = re.compile(r"[0-9a-f]{32}\.blob")


class BlobError(OSError):
    """A blob cannot be read or written. This fails an attempt, whatever the handler's `retry_on` and `dead_on`."""


def store_key(settings: Settings) -> str:
    """Return a digest of the store's location. Credentials and options are left out, because they differ by program."""
    from hashlib import sha256  # Slow to import, and only blobs need it.

    if settings.stores_in_spool:
        location = os.path.realpath(settings.own_spool)
    else:
        url, _, query = settings.store_url.partition("?")
        database = re.findall(r"(?:^|&)db=(\d+)", query)
        location = " ".join([url.partition("://")[2].rpartition("@")[2], *database, settings.prefix])
    return sha256(os.fsencode(location)).hexdigest()[:8]


class Blobs:
    """`settings` is a function, because they are loaded on first use. Without it, there is no folder."""

    def __init__(self, settings: Callable[[], Settings] | None = None) -> None:
        self._settings = settings

    def folder(self) -> str | None:
        return None if self._settings is None else self._settings().blobs

    def takes_result(self, size: int, max_bytes: int | None) -> bool:
        """Whether a result is too large for the store, and can go here. The default limit is `result_max`."""
        settings = self._settings and self._settings()
        if not settings or not settings.blobs:
            return False
        return size > (max_bytes or settings.result_max_bytes)

    def write(self, parts: Iterable[bytes | memoryview]) -> str:
        """Return the name of a new file. The folder is never created, because that would hide a missing mount."""
        assert self._settings is not None
        name = f"{store_key(self._settings())}{os.urandom(12).hex()}.blob"
        try:
            # Programs of several users may share the folder. Nothing refers to the file yet.
            write_durably(self._path(name), parts, mode=0o666, atomic=False)
        except OSError as error:
            self.delete([name])
            raise BlobError(f"Cannot write to the blobs folder {self.folder()}: {error.strerror}") from None
        return name

    def read(self, name: str, offset: int, size: int) -> bytearray:
        path = self._path(name)
        try:
            with open(native.open_file(path, os.O_RDONLY), "rb") as file:
                # The size is checked first, because a damaged one could exhaust the memory.
                if 0 <= offset <= offset + size <= os.fstat(file.fileno()).st_size:
                    file.seek(offset)
                    if file.readinto(data := bytearray(size)) == size:
                        return data
        except OSError as error:
            raise BlobError(f"Cannot read the blob {path}: {error.strerror}") from None
        raise BlobError(f"The blob {path} is incomplete.")

    def delete(self, names: Iterable[str]) -> None:
        """Delete those of the files that can be deleted."""
        for name in names:
            with suppress(OSError, TypeError, ValueError):
                os.unlink(self._path(name))

    def _path(self, name: str) -> str:
        if (folder := self.folder()) is None:
            raise TypeError("the value is in a blob, but this program has no `blobs` setting")
        if not NAME.fullmatch(name):
            raise ValueError("the name of the value's blob is invalid")
        return f"{folder}/{name}"


NO_BLOBS = Blobs()
