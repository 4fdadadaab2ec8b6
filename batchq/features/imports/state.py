"""The local state file of an import, which lets the same command resume it.

Only the store knows whether a chunk is enqueued, from its idempotency key. The state file identifies the import that a
command refers to. It detects a changed file, changed options, a second importer, and idempotency keys that may have
expired.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any

from batchq.core.clock import SYSTEM
from batchq.core.config import Settings
from batchq.core.files import sync_file
from batchq.core.json import orjson
from batchq.errors import ConfigError
from batchq.features.imports.corrections.digests import Digests
from batchq.job import random_name

#: State files are deleted after they have been unused for this long.
MAX_UNUSED_S = 60 * 86_400
#: The number of recent state files among which a handler's other imports are looked for.
MAX_SEARCHED = 100
#: The time between writes of the state file during an import.
WRITE_S = 0.5
#: How much later the state file may be written than the last idempotency key.
SLACK_MS = 3_600_000
#: The version of the rules for accepting rows, stored as the option "reader". 0.1.0 stored none, 0.2.0 stored 2 and
#: 0.3.0 stored 3. Since 4, a rejected row holds back its sequence.
READER = 4
RESTART_ADVICE = "--restart would enqueue every row, including those already imported."
#: The files in the state folder.
_SUFFIXES = (".json", ".json.lock", ".json.new", ".json.rows", ".json.rows.new", ".json.rows.dropped", ".table")


@dataclass(slots=True)
class ImportState:
    """The content of a state file. The field names are its JSON keys."""

    #: The path of the input, or the value of --name.
    source: str
    #: The size and hash of the input. See `InputSource.fingerprint`.
    content: dict[str, object]
    #: Every option that affects the jobs or the chunk boundaries.
    options: dict[str, object]
    #: Gives each import of a file its own idempotency keys, even if an earlier one had the same content.
    nonce: str = ""
    began_ms: int = 0
    updated_ms: int = 0
    #: Whether a chunk may have been enqueued.
    sent: bool = False
    #: Whether the last row was read.
    finished: bool = False
    #: The number of rejected rows.
    rejected: int = 0
    #: The progress for `batchq imports`: the rows and the bytes that this run has read.
    rows: int = 0
    read: int = 0
    #: The totals of each queue when the import began.
    baseline: dict[str, dict[str, int]] = field(default_factory=dict)
    #: If only the changed rows are enqueued, the stream id of the import that they are compared with.
    compared_with: str = ""

    @property
    def lane(self) -> str:
        """The stream id of the idempotency keys. The same file, options and nonce always give the same id."""
        options = {name: value for name, value in self.options.items() if name != "reader"}
        return "import-" + _hash([self.source, self.content, options, self.nonce])

    def follow(self, before: ImportState) -> None:
        """Take new idempotency keys. They are not random, so hosts that import the same series of files share them."""
        self.nonce = _hash(before.lane)


def random_stream_id() -> str:
    """Return a random stream id for the idempotency keys of an input that cannot be read again."""
    return "import-" + random_name(16) + random_name(16)


def import_id(stream_id: str, generation: int = 0) -> str:
    """Return the id of an import's batch. It is short, because the store keeps it for every job."""
    return "import-" + _hash([stream_id, generation])[:12]


def _hash(value: object) -> str:
    return hashlib.sha256(orjson.dumps(value, option=orjson.OPT_SORT_KEYS)).hexdigest()[:32]


def default_folder(settings: Settings) -> str:
    """Return the default folder for state files, which is beside the spool."""
    return f"{settings.own_spool.rstrip('/')}.imports"


class StateFile:
    """The state file of one import on this host."""

    def __init__(self, folder: str, source: str, job: str, store: str) -> None:
        self._folder = folder
        self._source = source
        self._job, self._store = job, store
        self._path = os.path.join(folder, _hash([source, job, store]) + ".json")

    def others(self) -> Iterator[tuple[ImportState, str]]:
        """Yield the handler's imports of other files into this store, newest first, with the paths of their digests."""
        with suppress(OSError):
            entries = [entry for entry in os.scandir(self._folder) if entry.name.endswith(".json.rows")]
            for entry in sorted(entries, key=lambda entry: -entry.stat().st_mtime_ns)[:MAX_SEARCHED]:
                with suppress(ConfigError):
                    state = _read_state(path := entry.path.removesuffix(".rows"))
                    other = state and StateFile(self._folder, state.source, self._job, self._store)
                    if state and other and other._path == path != self._path:
                        yield state, entry.path

    def recorded(self, content: dict[str, object]) -> dict[str, object] | None:
        """Return the recorded options if rows of this content have been enqueued."""
        state = _read_state(self._path) if os.path.exists(self._path) else None
        return state.options if state is not None and state.sent and state.content == content else None

    def last_columns(self) -> object:
        """Return the recorded columns of the last import, whatever its content."""
        with suppress(ConfigError):
            if state := _read_state(self._path):
                return state.options.get("columns")
        return None

    def begin(
        self,
        content: dict[str, object],
        options: dict[str, object],
        *,
        restart: bool,
        only_changed: bool,
        mark_ttl_ms: int,
        shown: str,
    ) -> LockedState:
        """Lock the state file, and resume its import or start a new one.

        Raises ConfigError if the folder is unusable, if another process holds the lock, or if the earlier import
        differs from this one or is too old.
        """
        lock = self._acquire_lock(shown)
        try:
            before = _read_state(self._path)
            now = SYSTEM.now_us() // 1000
            fresh = ImportState(self._source, content, options, began_ms=now, updated_ms=now)
            if restart:
                fresh.nonce = random_name(16)
            elif before is not None:
                is_over = before.finished and self._needs_comparison(before, only_changed=only_changed)
                if (
                    before.sent
                    and not is_over
                    and _should_resume(before, fresh, mark_ttl_ms, shown, only_changed=only_changed)
                ):
                    return LockedState(before, self._path, lock, was_finished=before.finished)
                fresh.follow(before)
                if before.sent:
                    return LockedState(fresh, self._path, lock, was_finished=False, previous=before)
            return LockedState(fresh, self._path, lock, was_finished=False)
        except BaseException:
            os.close(lock)
            raise

    def _needs_comparison(self, before: ImportState, *, only_changed: bool) -> bool:
        """Whether even the same file may have rows to run: it was corrected since, or the store dropped some."""
        if (digests := Digests.open(self._path + ".rows", before.lane)) is None:
            return False
        return bool(digests.corrected_content.strip("\0") or (only_changed and digests.count_dropped()))

    def _acquire_lock(self, shown: str) -> int:
        """Lock the import, and return the descriptor of the lock file."""
        try:
            os.makedirs(self._folder, mode=0o700, exist_ok=True)
            lock = os.open(self._path + ".lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        except OSError as error:
            raise ConfigError(
                f"--state-dir: cannot store import state in {self._folder}: {error.strerror}. Use a writable folder."
            ) from error
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(lock)
            raise ConfigError(f"{shown}: another process is importing this file. Wait for it to finish.") from None
        # The modification time keeps the lock file from being deleted as unused.
        os.utime(lock)
        self._delete_unused()
        return lock

    def _delete_unused(self) -> None:
        """Delete the state files that have been unused for MAX_UNUSED_S."""
        oldest = SYSTEM.now_us() / 1e6 - MAX_UNUSED_S
        with suppress(OSError):
            for entry in os.scandir(self._folder):
                if entry.name.endswith(_SUFFIXES) and entry.stat().st_mtime < oldest:
                    os.unlink(entry.path)


def _read_state(path: str) -> ImportState | None:
    try:
        with open(path, "rb") as file:
            fields: dict[str, Any] = orjson.loads(file.read())
        return ImportState(**fields)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(
            f"--state-dir: the state file {path} is damaged ({error}). Restore it from a backup. Without it, "
            "rows that were already imported may be enqueued again."
        ) from error


def _should_resume(before: ImportState, now: ImportState, mark_ttl_ms: int, shown: str, *, only_changed: bool) -> bool:
    """Return True to resume the earlier import, and False to compare the file with it. Raises ConfigError."""
    same_content = before.content == now.content
    names = sorted(name for name in before.options | now.options if before.options.get(name) != now.options.get(name))
    changed = f"the options have changed ({', '.join(names)})" if same_content else "the file has changed"
    separately = "Import any missing rows from a separate file."
    if same_content and not names:
        if now.updated_ms - before.updated_ms <= mark_ttl_ms - min(SLACK_MS, mark_ttl_ms // 2):
            return True
        ended = "finished" if before.finished else "was interrupted"
        problem = f"An import of this file {ended} too long ago to be resumed (see idempotency_ttl). {separately}"
    elif not before.finished:
        problem = (
            f"An import was interrupted, and {changed} since. Finish it with the original file and options, or import "
            "the missing rows from a separate file."
        )
    else:
        problem = f"This file was imported before, and {changed} since. {separately}"
    if before.finished and (only_changed or not same_content):
        return False
    raise ConfigError(f"{shown}: {problem} {RESTART_ADVICE}")


def remember_table(folder: str, sha256: str) -> None:
    """Record that a table with this content has no edits that the store lacks, so that it can be replaced."""
    with suppress(OSError):
        os.makedirs(folder, mode=0o700, exist_ok=True)
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW
        os.close(os.open(os.path.join(folder, f"{sha256}.table"), flags, 0o600))


def is_known_table(folder: str, sha256: str) -> bool:
    return os.path.exists(os.path.join(folder, f"{sha256}.table"))


class LockedState:
    """The state of the running import. This process holds its lock, and saves it to the state file."""

    def __init__(
        self, state: ImportState, path: str, lock: int, *, was_finished: bool, previous: ImportState | None = None
    ) -> None:
        self.state = state
        #: The finished import of this file when it had other content.
        self.previous = previous
        #: See `batchq.features.imports.corrections.digests`.
        self.digests_path = path + ".rows"
        #: Whether an earlier run read the whole file.
        self.was_finished = was_finished
        self._path = path
        self._lock = lock
        self._written_at = 0.0

    def compare_with(self, before: ImportState) -> None:
        """Enqueue only changed rows. Their chunks are not those of any earlier import of the same content."""
        self.state.compared_with, self.state.nonce = before.lane, random_name(16)

    def sending(self) -> None:
        """Record, before the first chunk is sent, that the import has started."""
        if not self.state.sent:
            self.state.sent = True
            self._write(flush=True)

    def record_progress(self, rows: int, read: int, rejected: int) -> None:
        """Record the progress, and save it at most every WRITE_S."""
        self.state.rows, self.state.read, self.state.rejected = rows, read, rejected
        if self.state.sent and not self.was_finished and time.monotonic() - self._written_at >= WRITE_S:
            self._write()

    def end(self, *, finished: bool, rejected: int, has_jobs: bool) -> None:
        """Record how this run ended. If every row was a duplicate, the file can be imported with other options."""
        if self.state.sent and not self.was_finished:
            self.state.sent = has_jobs or not finished
            self.state.finished, self.state.rejected = finished, rejected
            self._write(flush=True)

    def _write(self, *, flush: bool = False) -> None:
        """Replace the state file atomically. Raises ConfigError."""
        self._written_at = time.monotonic()
        self.state.updated_ms = SYSTEM.now_us() // 1000
        # Earlier releases refuse a key that they do not know, which is right only if it is set.
        fields = {name: value for name, value in asdict(self.state).items() if value or name != "compared_with"}
        try:
            fd = os.open(self._path + ".new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600)
            with os.fdopen(fd, "wb") as file:
                file.write(orjson.dumps(fields, option=orjson.OPT_INDENT_2))
                file.flush()
                if flush:
                    sync_file(file.fileno())
            os.rename(self._path + ".new", self._path)
        except OSError as error:
            raise ConfigError(f"--state-dir: {self._path}: {error.strerror}. Free some space and run again.") from error

    def close(self) -> None:
        os.close(self._lock)
