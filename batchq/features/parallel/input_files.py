"""The files on which a saved result depends: those that its item names, and those that its call opens for reading.

A file that any call writes is an output, and does not count. A folder that a call lists counts with the names in it,
and its path ends with a slash.
"""

import hashlib
import os
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache, lru_cache
from itertools import islice
from pathlib import PurePath
from typing import Any, NamedTuple

#: Code has its own digests, and the others are not data.
_IGNORED_FOLDERS = (f"{sys.prefix}/lib", f"{sys.base_prefix}/lib", "/proc/", "/sys/")
_IGNORED_SUFFIXES = (".py", ".pyc")
_EVENTS = frozenset(("open", "os.rename", "os.remove", "sqlite3.connect", "os.listdir", "os.scandir"))
#: The number of an item's values that may name a file.
MAX_VALUES = 1000
#: A larger file is compared by its size and time.
MAX_DIGEST_BYTES = 256 << 20


class Status(NamedTuple):
    size: int
    mtime_ns: int
    #: Tools that copy or unpack files can keep the other time, but not this one.
    ctime_ns: int


class Stamp(NamedTuple):
    """A version of an input file."""

    size: int
    mtime_ns: int
    ctime_ns: int
    digest: str
    is_named_by_item: bool

    @classmethod
    def of(cls, path: str, status: Status, *, is_named: bool = False) -> Stamp:
        digest = _digest(path, status) if _status_of(path) == status else ""
        return cls(*status, digest, is_named)

    def has_changed(self, path: str) -> bool:
        """A copy has not changed. Nor has a file that is gone, because a program may move its finished inputs."""
        if path.endswith("/"):
            return (listing := _listing(path)) is not None and listing.digest != self.digest
        now = _status_of(path)
        if now is None or now == self[:3]:
            return False
        if self.digest:
            return now.size != self.size or _digest(path, now) != self.digest
        return now[:2] != self[:2]


#: The stamps of a call's files, by path. An output has None.
Stamps = dict[str, Stamp | None]

#: The files that the running call has opened, with their status before it first read them. An output has None.
_opened: dict[str, Status | None] = {}
#: Those that it has opened for updating, as `numpy.memmap` does by default. They are outputs if they change.
_updatable: set[str] = set()
#: The folders that it has listed, with their stamps at the first listing.
_listed: dict[str, Stamp | None] = {}
#: The paths that it has deleted or moved away.
_removed: list[Any] = []
_is_recording = False


def _listing(folder: str) -> Stamp | None:
    with suppress(OSError, ValueError):
        names = sorted(set(os.listdir(folder)) - {"__pycache__"})
        return Stamp(len(names), 0, 0, hashlib.sha256(os.fsencode("/".join(names))).hexdigest()[:24], False)
    return None


def stamp_of(path: str) -> Stamp | None:
    if path.endswith("/"):
        return _listing(path)
    status = _status_of(path)
    return None if status is None else Stamp.of(path, status)


def _status_of(path: str) -> Status | None:
    with suppress(OSError, ValueError):
        # Most texts in items name no file, and this test is cheaper than an exception.
        if os.access(path, os.F_OK) and stat.S_ISREG((status := os.stat(path)).st_mode):
            return Status(status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    return None


@lru_cache(1024)
def _digest(path: str, status: Status) -> str:
    with suppress(OSError):
        if status.size <= MAX_DIGEST_BYTES:
            with open(path, "rb") as file:
                return hashlib.file_digest(file, "sha256").hexdigest()[:24]
    return ""


def call_and_stamp(call: Callable[[], Any], arguments: tuple[Any, ...]) -> tuple[Any, Stamps]:
    """Return the result of an item's call, and the stamps of its files."""
    global _is_recording
    _listen()
    texts = _texts_in(arguments)
    named = {path: status for path in texts if (status := _status_of(path))}
    _opened.clear()
    _updatable.clear()
    _listed.clear()
    _removed.clear()
    _is_recording = True
    try:
        result = call()
    finally:
        _is_recording = False
    stamps: Stamps = {}
    for path, before in (named | _opened).items():
        now = _status_of(path)
        if now is None:
            if path in named:
                # The call has moved its input, and another file may take its place.
                stamps[path] = Stamp.of(path, named[path], is_named=True)
            continue
        # Native code or another program has written a named file that changes during the call.
        is_output = before is None or named.get(path, before if path in _updatable else now) != now
        stamps[path] = None if before is None or is_output else Stamp.of(path, before, is_named=path in named)
    return result, _with_folders(stamps, texts) if _listed else stamps


def _with_folders(stamps: Stamps, texts: list[str]) -> Stamps:
    """Add the listed folders. An item that names one also names everything in it."""
    changed = [*map(os.fsdecode, _removed), *(path for path, stamp in stamps.items() if stamp is None)]
    written = {os.path.dirname(os.path.abspath(path)) for path in changed}
    for folder, stamp in _listed.items():
        if (version := _listing(folder) if os.path.abspath(folder) in written else stamp) is not None:
            stamps[folder] = version
    given = {os.path.abspath(text) for text in texts if text}
    roots = tuple(os.path.join(root, "") for root in map(os.path.abspath, _listed) if root in given)
    for path, stamp in stamps.items():
        if stamp is not None and os.path.join(os.path.abspath(path), "").startswith(roots):
            stamps[path] = stamp._replace(is_named_by_item=True)
    return stamps


def _texts_in(arguments: tuple[Any, ...]) -> list[str]:
    """Native code opens files without an audit event, so any text in an item may be the name of one."""
    values, texts = list(arguments), []
    for value in values:
        if isinstance(value, str | PurePath):
            texts.append(str(value))
        elif isinstance(value, list | tuple | dict):
            values += islice(value.values() if isinstance(value, dict) else value, max(0, MAX_VALUES - len(values)))
    return texts


@cache
def _listen() -> None:
    """Python cannot remove the hook, and calls it for frequent events, such as each `id` of a `deepcopy`."""

    def hook(event: str, details: tuple[Any, ...]) -> None:
        if not _is_recording or event not in _EVENTS:
            return
        if event in {"os.remove", "os.rename"}:
            _removed.append(details[0])
        if event in {"open", "os.rename", "sqlite3.connect"}:
            # A database changes with the calls' own writes, so it counts as an output.
            file = details[1] if event == "os.rename" else details[0]
            _record(file, details[2] if event == "open" else os.O_WRONLY)
        elif event in {"os.listdir", "os.scandir"}:
            _record_listing(details[0] or ".", sys._getframe(1).f_globals.get("__name__", ""))

    sys.addaudithook(hook)


def _record_listing(folder: object, module: str) -> None:
    """An import lists the folders in `sys.path`, which include the script's."""
    if not isinstance(folder, str | bytes | PurePath) or module.startswith(("importlib", "_frozen_importlib")):
        return
    path = os.path.join(os.fsdecode(folder), "")
    if path not in _listed and not path.startswith(_IGNORED_FOLDERS):
        _listed[path] = None  # The next line causes this event again.
        _listed[path] = _listing(path)


def _record(file: object, flags: int) -> None:
    if not isinstance(file, str | bytes | PurePath):
        return
    path = os.fsdecode(file)
    if path.startswith(_IGNORED_FOLDERS):
        return
    if flags & os.O_ACCMODE and flags & (os.O_WRONLY | os.O_CREAT | os.O_TRUNC):
        _opened[path] = None
        return
    if flags & os.O_RDWR:
        _updatable.add(path)
    if path not in _opened and not path.endswith(_IGNORED_SUFFIXES) and (status := _status_of(path)):
        _opened[path] = status
