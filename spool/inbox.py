"""The inbox: a directory in which any program can enqueue jobs by writing a file.

A producer writes a file in tmp/ and renames it to new/. The process that holds the `sweep` lock renames it to work/
under a unique id, and deletes it once `drain` has stored its jobs. An invalid file moves to bad/ with the reason.
FORMAT.md specifies the order of these steps, and names the crash points that are passed to `fs.passed`.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import takewhile
from typing import NamedTuple

from batchq import log
from batchq.core.clock import SYSTEM, Clock
from batchq.errors import StoreFull, StoreUnavailable
from batchq.job import IdempotencyKey, NewJob
from batchq.spool.disk import fs
from batchq.spool.disk.layout import Layout, prepare
from batchq.spool.inbox_format import (
    MAX_FILE_BYTES,
    Line,
    describe_ignored_keys,
    jobs_in,
    new_name,
    pack_files,
    parse_file,
)

#: An unfinished file in tmp/ is deleted after this time.
TMP_MS = 36 * 3_600_000
#: File times come from a coarse clock, which can be this far behind.
_FILE_CLOCK_MS = 10

#: `<id>-<label>`. The id is the time in ms (12 hex digits), a position (4) and 8 random digits.
_WORK_NAME = re.compile(r"([0-9a-f]{24})-[A-Za-z0-9._-]{1,120}")
_UNSAFE = re.compile(r"[^A-Za-z0-9._-]")


class InboxFile(NamedTuple):
    """A valid file in work/. Its id is also the stream id of its idempotency keys."""

    name: str
    id: str
    size: int
    lines: list[Line]

    @property
    def queues(self) -> set[str]:
        return {line.queue for line in self.lines}


class Census(NamedTuple):
    """The numbers of waiting files, of their jobs, of rejected files and of forwarded but unconfirmed files."""

    files: int
    jobs: int
    bad: int
    sent: int = 0


def drop(
    path: str | os.PathLike[str],
    jobs: Sequence[tuple[str, NewJob]],
    *,
    mark: IdempotencyKey | None = None,
    maybe: bool = False,
    to: str = "",
    room: int = 0,
    clock: Clock = SYSTEM,
) -> list[str]:
    """Write (queue, job) pairs to a spool's inbox, sync the files and return their names. Delays count from now.

    `mark` is the idempotency key of an enqueue that the jobs repeat, and `maybe` says that it may have succeeded. `to`
    is the address of their server, if they have one. `room` is the number of bytes that must stay free.

    Raises StoreFull or StoreUnavailable. Files that were written before the error remain.
    """
    called_us = clock.now_us()
    layout = prepare(os.fspath(path), ledger=False)
    names = []
    try:
        for lines in pack_files(jobs, mark, called_us, maybe=maybe):
            if room and fs.free_bytes(layout.new) < room + sum(map(len, lines)):
                raise StoreFull(
                    f"spool: {layout.new}: less than {room >> 20} MiB would remain free; free some disk space"
                )
            name = new_name(len(lines), to, clock.now_us())
            fs.write_whole(os.path.join(layout.tmp, name), os.path.join(layout.new, name), b"".join(lines))
            names.append(name)
    except OSError as error:
        kind = StoreFull if error.errno in (errno.ENOSPC, errno.EDQUOT) else StoreUnavailable
        raise kind(
            f"spool: {layout.new}: can't write an inbox file ({error}); check the disk, the owner and the permissions"
        ) from error
    return names


def census(path: str | os.PathLike[str]) -> Census:
    """Count the files in a spool's inbox. A missing spool counts as empty."""
    inbox = Inbox(path)
    waiting = inbox.waiting()
    bad = [name for name in fs.names(inbox.layout.bad) if not name.endswith(".why")]
    return Census(len(waiting), sum(map(jobs_in, waiting)), len(bad), len(fs.names(inbox.layout.sent)))


class Inbox:
    """The files of one inbox. Hold `locked` to change them. Methods raise OSError if the directory is unusable."""

    def __init__(self, path: str | os.PathLike[str], clock: Clock = SYSTEM) -> None:
        self.layout = Layout(fs.real_path(os.fspath(path)))
        self._clock = clock
        #: When each file that this process moved to work/ had arrived in new/.
        self._dropped_ms: dict[str, int] = {}

    @contextmanager
    def locked(self) -> Iterator[bool]:
        """Try to take the `sweep` lock, and yield whether that succeeded."""
        lock = fs.open_lock(self.layout.sweep)
        try:
            yield fs.try_lock(lock)
        finally:
            # A child forked meanwhile has a copy of the descriptor, so closing it would not release the lock.
            fs.unlock(lock)
            fs.close(lock)

    def waiting(self) -> list[str]:
        """Return the names in new/ and work/."""
        # In this order, a file that is moved meanwhile is not missed.
        return self._new_names() + fs.names(self.layout.work)

    def take(self, limit: int, wanted: Callable[[str], bool]) -> list[str]:
        """Return the names of up to `limit` wanted files in work/, after moving files from new/ to fill that number."""
        in_work = fs.names(self.layout.work)
        self._dropped_ms = {name: self._dropped_ms[name] for name in in_work if name in self._dropped_ms}
        taken = list(filter(wanted, in_work))[:limit]
        # A listing can miss a file that arrives meanwhile, yet include the same producer's next one. A second has both.
        listed = set(self._new_names())
        for name in takewhile(listed.__contains__, filter(wanted, self._new_names() if listed else ())):
            if len(taken) >= limit:
                break
            if work_name := self._move_to_work(name, len(taken)):
                taken.append(work_name)
        if taken:
            # Otherwise a power failure could return a stored file to new/, and it would be stored again under a new id.
            fs.flush_dir(self.layout.work)
            fs.flush_dir(self.layout.new)
        fs.passed("I1")
        return taken

    def read(self, name: str, mark_ttl_ms: int) -> InboxFile:
        """Read a file in work/. Raises ValueError with the reason if it must be rejected."""
        if (match := _WORK_NAME.fullmatch(name)) is None:
            raise ValueError("this file was not placed here by batchq; drop files into new/")
        file_id, taken_ms = match[1], int(match[1][:12], 16)
        path = os.path.join(self.layout.work, name)
        data, problem = fs.read_foreign(path, limit=MAX_FILE_BYTES, owners=fs.owners_of(self.layout.new))
        if problem:
            raise ValueError(problem)
        # Idempotency keys from before this time may have expired.
        oldest_ms = self._now_ms() - mark_ttl_ms
        if taken_ms <= oldest_ms:
            raise ValueError(
                "the file was in work/ for longer than mark_ttl, so duplicates cannot be detected; drop it again"
            )
        lines = parse_file(data, file_id, self._dropped_ms.get(name, taken_ms))
        for line in lines:
            if line.mark is not None and line.called_ms <= oldest_ms:
                raise ValueError(
                    f"job {line.job.id}: its enqueue call ({line.called_ms} ms since 1970) is older than mark_ttl, "
                    "so duplicates cannot be detected; if the job has not run, drop it again without its mark"
                )
        if ignored := describe_ignored_keys(lines):
            log.event("warning", "inbox_keys_ignored", file=name, error=ignored)
        return InboxFile(name, file_id, len(data), lines)

    def reject(self, name: str, reason: str) -> None:
        """Move a file from work/ to bad/, and write the reason beside it unless the disk is full."""
        target = os.path.join(self.layout.bad, name)
        fs.move(os.path.join(self.layout.work, name), target)
        with suppress(OSError):
            text = reason.encode("utf-8", "backslashreplace")[:4000] + b"\n"
            fs.write_whole(os.path.join(self.layout.tmp, f"why-{os.urandom(8).hex()}"), f"{target}.why", text)

    def delete(self, name: str) -> None:
        fs.remove(os.path.join(self.layout.work, name))

    def tidy(self) -> None:
        """Delete the files that killed producers left in tmp/."""
        oldest_ms = self._now_ms() - TMP_MS
        for name in fs.names(self.layout.tmp):
            path = os.path.join(self.layout.tmp, name)
            with suppress(OSError):
                if fs.facts(path).st_mtime_ns // 1_000_000 < oldest_ms:
                    fs.remove(path)

    def _move_to_work(self, name: str, position: int) -> str | None:
        """Return the file's new name, or None if it could not be moved."""
        source, now_ms = os.path.join(self.layout.new, name), self._now_ms()
        work_name = f"{now_ms:012x}{position:04x}{os.urandom(4).hex()}-{_UNSAFE.sub('_', name)[:120]}"
        try:
            # The rename into new/ set the change time. The modification time may be much older.
            dropped_ms = fs.facts(source).st_ctime_ns // 1_000_000 + _FILE_CLOCK_MS
            fs.move(source, os.path.join(self.layout.work, work_name))
        except OSError:
            # A directory of another user or overlay layer cannot leave new/, so hide it there. `check` reports it.
            # A file stays as it is, because the disk may only be full.
            with suppress(OSError):
                if fs.is_dir(source):
                    fs.move(source, os.path.join(self.layout.new, f".{work_name}"))
            return None
        self._dropped_ms[work_name] = min(dropped_ms, now_ms)
        return work_name

    def _new_names(self) -> list[str]:
        return [name for name in fs.names(self.layout.new) if not name.startswith(".")]

    def _now_ms(self) -> int:
        return self._clock.now_us() // 1000
