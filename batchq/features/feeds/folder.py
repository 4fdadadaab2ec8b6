"""Finds the newest of a feed's files, by the dates in their paths or else by their modification times."""

import filecmp
import glob
import os
import re
import time
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from itertools import takewhile
from pathlib import PurePath
from typing import NamedTuple

from batchq.core.util.text import utf8
from batchq.features.imports.reports.rejects import SUFFIX

#: Files that are copied or checked out together get their times in any order.
SAME_TIME_NS = 60 * 10**9
#: Office programs keep a lock file with this prefix beside an open document.
_LOCK_PREFIX = "~$"
#: The year of 31-01-2026-06-15 is followed by a time.
_DATE = re.compile(r"(?<!\d)(?<!\d\d[-_.]\d\d[-_.])(20\d\d)([-_.]?)(0[1-9]|1[0-2])\2(0[1-9]|[12]\d|3[01])")
_SHORT_NUMBER = re.compile(r"(?<!\d)\d\d?(?!\d)")
_MISSING = "missing"

#: An absolute path, its modification time, and its st_ctime, which changes even if a copy keeps the former.
type FileVersion = tuple[str, int, int]


class Dated(NamedTuple):
    """The date in a name as 20260131, or "". Only those of one series can be compared."""

    series: str = ""
    date: str = ""


class Rival(NamedTuple):
    """A new file with other content that came together with the newest one, and that no date puts before it."""

    name: str
    is_later_by_name: bool


class Delivery(NamedTuple):
    path: str
    rival: Rival | None


def signature(path: str) -> str:
    """Return what tells one delivery of a file from another."""
    try:
        status = os.stat(path)
    except OSError, ValueError:
        return _MISSING
    return f"{status.st_size} {status.st_mtime_ns} {utf8(os.path.basename(path))}"


def date_in(name: str, modified_ns: int) -> Dated:
    """Return the date in the name of a file or folder. One that lies after the file was written does not count."""
    found = _DATE.search(name)
    if found is None:
        return Dated()
    date, before = found.expand(r"\1\3\4"), name[: found.start()]
    next_day = time.strftime("%Y%m%d", time.gmtime(max(0, modified_ns // 10**9) + 86_400))
    if date > next_day:
        return Dated()
    # After a day, as in 09-Sep-2026-06-15, these may be a year and a time.
    return Dated(before if _SHORT_NUMBER.search(before) else "", date)


def are_ordered(one: Dated, other: Dated) -> bool:
    """Return whether the dates show which of two files is the later one."""
    return bool(one.date and other.date) and one.series == other.series and one.date != other.date


def list_versions(patterns: Iterable[str]) -> set[FileVersion]:
    return {_version(path, status) for pattern in patterns for path, status in _files(pattern)}


def _version(path: str, status: os.stat_result) -> FileVersion:
    return os.path.abspath(path), status.st_mtime_ns, status.st_ctime_ns


def find_newest(
    pattern: str, last_signature: str, refused: set[str], ignored: Container[FileVersion] = ()
) -> Delivery | None:
    """Return the last modified file or, if its path has a date, the one with the latest date.

    `last_signature` is that of the last file that was applied, or "". Only later files can be rivals, and only if
    their signatures are not among those of the `refused` files.
    """
    times = {path: status.st_mtime_ns for path, status in _files(pattern) if _version(path, status) not in ignored}
    if not times:
        return None
    # A date in the part of the path that all files share orders nothing.
    shared = len(list(takewhile(lambda part: part == glob.escape(part), PurePath(pattern).parent.parts)))
    dates = {path: _date_in_path(PurePath(path).parts[shared:], times[path]) for path in times}
    newest = _latest(times, dates)
    last_ns = 0 if last_signature in ("", _MISSING) else int(last_signature.split()[1])
    together = [path for path in times if times[path] > last_ns and abs(times[path] - times[newest]) < SAME_TIME_NS]
    # Files in two folders can have one signature.
    settled = refused - {signature(newest)}
    for path in sorted(together, reverse=True):
        if path == newest or are_ordered(dates[path], dates[newest]):
            continue
        if signature(path) not in settled and _differ(path, newest):
            name = utf8(os.path.relpath(path, os.path.dirname(newest) or "."))
            return Delivery(newest, Rival(name, is_later_by_name=path > newest))
    return Delivery(newest, None)


def _latest(times: dict[str, int], dates: dict[str, Dated]) -> str:
    """Return the last modified path or, if that has a date, the latest one of its series."""
    newest = max(times, key=lambda path: (times[path], path))
    if not dates[newest].date:
        return newest
    series = [path for path in times if dates[path].series == dates[newest].series]
    return max(series, key=lambda path: (dates[path], times[path], path))


def _files(pattern: str) -> Iterator[tuple[str, os.stat_result]]:
    for path in glob.iglob(pattern, recursive=True):
        if path.endswith(SUFFIX) or os.path.basename(path).startswith(_LOCK_PREFIX):
            continue
        with suppress(FileNotFoundError):
            if os.path.isfile(path):
                yield path, os.stat(path)


def _date_in_path(names: tuple[str, ...], modified_ns: int) -> Dated:
    """Return the date of the file's name, or else of the nearest folder."""
    for name in reversed(names):
        if (found := date_in(name, modified_ns)).date:
            return found
    return Dated()


def _differ(path: str, other: str) -> bool:
    try:
        return not filecmp.cmp(path, other, shallow=False)
    except FileNotFoundError:
        return False
