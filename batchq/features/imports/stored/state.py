"""The state of an import, which lets the same call resume it on any host.

Only the store knows whether a chunk is enqueued, from its idempotency key. The state identifies the import that a call
refers to. It detects a changed file, changed options, a second importer, and idempotency keys that may have expired.
It is kept in the store's `Directory` and in a local file, beside which are the digests of the rows.
"""

import os
import re
import stat
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, field, fields, replace
from functools import cached_property
from typing import Any, cast

from batchq.core.settings.config import Settings
from batchq.core.util.clock import SYSTEM
from batchq.core.util.files import write_durably
from batchq.core.util.json import orjson
from batchq.errors import ConfigError, StoreError
from batchq.features.imports.corrections.digests import SPELLINGS_SUFFIX, Digests
from batchq.features.imports.readers.rules import ReadingRules
from batchq.features.imports.stored.directory import MAX_UNUSED_S, Directory, hash_of
from batchq.features.imports.stored.owner import Owner
from batchq.host import IS_WINDOWS, native
from batchq.job import random_name

#: The number of recent state files among which a handler's other imports are looked for.
MAX_SEARCHED = 100
#: The time between searches for unused files, which list the whole folder.
SWEEP_S = 86_400
#: The time between writes of the state file during an import.
WRITE_S = 0.5
#: How far `updated_ms` in the store may lag during an import.
PUBLISH_MS = 60_000
#: For these fields, the store's entry counts, because another host may have changed them.
_NEWEST_IN_STORE = ("parameters", "corrected_content", "is_shared")
#: The files that batchq writes in the state folder, which may also hold the user's own.
_OWN_FILE = re.compile(
    r"[0-9a-f]{32}\.(recent|json(\.rows)?(\.lock|\.new|\.tmp|\.dropped|\.spellings)?)|[0-9a-f]{64}\.table"
)


class ImportBusy(ConfigError):
    """Another process holds the lock of the import."""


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
    #: When the store last accepted a chunk, in the queue where that is longest ago. Its idempotency key is this old.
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
    #: Until it has finished, the options of that import if only this one converts its cells.
    compared_as: dict[str, object] | None = None
    #: See `Parameters.shape`.
    parameters: dict[str, str] | None = None
    #: The SHA-256 of the last corrected version of the file.
    corrected_content: str = ""
    #: Whether this import has run with another state folder, so that the digests may be missing or incomplete.
    is_shared: bool = False

    @property
    def lane(self) -> str:
        """The stream id of the idempotency keys. The same file, options and nonce always give the same id."""
        options = {name: value for name, value in self.options.items() if name != "reader"}
        return "import-" + hash_of([self.source, self.content, options, self.nonce])

    @property
    def queues(self) -> list[str] | None:
        """The queue of the import's record, or None if it can be any."""
        return None if self.options.get("envelope") else [str(self.options["queue"])]

    @property
    def rules(self) -> ReadingRules:
        return ReadingRules(self.reader)

    @property
    def reader(self) -> int:
        return cast("int", self.options.get("reader", 1))

    @property
    def group(self) -> object:
        policy = self.options.get("policy")
        return policy.get("group") if isinstance(policy, dict) else None

    def label(self, option: str) -> object:
        """Return the group or the sequence that all rows have, or None."""
        policy = self.options.get("policy")
        value = policy.get(option) if isinstance(policy, dict) else None
        return None if value == "function" else value

    def ended_with(self, content: dict[str, object]) -> bool:
        """Whether the import has finished, and this is its content or, if it has one, that of its last correction."""
        return self.finished and content["sha256"] == (self.corrected_content or self.content["sha256"])

    def follow(self, before: ImportState) -> None:
        """Take new idempotency keys. They are not random, so hosts that import the same series of files share them."""
        self.nonce = hash_of(before.lane)


def random_stream_id() -> str:
    """Return a random stream id for the idempotency keys of an input that cannot be read again."""
    return "import-" + random_name(16) + random_name(16)


def import_id(stream_id: str, generation: int = 0) -> str:
    """Return the id of an import's batch. It is short, because the store keeps it for every job."""
    return "import-" + hash_of([stream_id, generation])[:12]


def default_folder(settings: Settings) -> str:
    """Return the default folder for state files. It is beside the spool, or in TMPDIR if it cannot be created there."""
    folder = f"{settings.own_spool.rstrip('/')}.imports"
    if IS_WINDOWS:
        # `os.access` cannot tell there whether a folder is writable.
        return folder
    parent = os.path.abspath(folder)
    while not os.path.exists(parent):
        parent = os.path.dirname(parent)
    if os.path.exists(folder) or (os.path.isdir(parent) and os.access(parent, os.W_OK | os.X_OK)):
        return folder
    with suppress(OSError):
        temporary = os.path.join(tempfile.gettempdir(), f"batchq-imports-{os.geteuid()}-{hash_of(folder)[:8]}")
        os.makedirs(temporary, mode=0o700, exist_ok=True)
        status = os.lstat(temporary)
        if stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid():
            return temporary
    return folder


def stored_state(directory: Directory, source: str, job: str) -> ImportState | None:
    if not (entry := directory.get("state", [source, job])):
        return None
    # A host with a later release may have added keys.
    return ImportState(**{one.name: entry[one.name] for one in fields(ImportState) if one.name in entry})


class StateFile:
    """The state of the last import of one source, by one handler and owner."""

    def __init__(
        self,
        folder: str,
        source: str,
        job: str,
        store: str,
        owner: Owner,
        directory: Directory | None = None,
        written_ms: int = 0,
    ) -> None:
        """Without `directory`, the store is not used. `written_ms` is when the input was last written, or 0."""
        self._written_ms = written_ms
        self._folder = folder
        self.source = source
        self._job, self._store, self._owner, self._directory = job, store, owner, directory
        # Without metadata, the groups of one path share a state file, and `ChangedFile` tells them apart.
        key = [source, job, store, *(owner if owner.metadata else ())]
        self._path = os.path.join(folder, hash_of(key) + ".json")
        self.digests_path = self._path + ".rows"
        #: Lists the handler's last state files, newest first. It is only used for advice, so it has no lock.
        self._recent_path = os.path.join(folder, hash_of(key[1:]) + ".recent")

    @cached_property
    def _local(self) -> ImportState | None:
        return _read_state(self._path) if os.path.exists(self._path) else None

    @cached_property
    def stored(self) -> ImportState | None:
        return None if self._directory is None else stored_state(self._directory, self.source, self._job)

    def publish(self, state: ImportState) -> None:
        if self._directory is not None:
            self._directory.put("state", [self.source, self._job], asdict(state))

    def last(self, content: dict[str, object]) -> ImportState | None:
        """Return the store's last import for a name or for content that only it knows, and otherwise this host's."""
        local, stored = self._local, self.stored
        if stored is None:
            return local
        if local is not None and local.lane == stored.lane:
            further = max(local, stored, key=lambda state: (state.finished, stored.is_shared and state.updated_ms))
            return replace(further, **{name: getattr(stored, name) for name in _NEWEST_IN_STORE})
        # An earlier release does not write to the directory, and another group has its own entry there.
        is_unlisted = local is not None and (not local.rules.is_in_directory or local.group != stored.group)
        if local is not None and is_unlisted and local.began_ms > stored.began_ms:
            return local
        # Each host can have its own file at one path, so only a name or the content shows that it is the same file.
        is_same_file = self._is_file_of(stored, content)
        return replace(stored, is_shared=True) if self.source.startswith("name:") or is_same_file else local

    def _is_file_of(self, stored: ImportState, content: dict[str, object]) -> bool:
        """Whether the content shows that the store's last import, rather than this host's, was of this file."""
        if stored.content != content:
            return self._is_restored(content)
        return self._local is None or self._local.content != content

    def _is_restored(self, content: dict[str, object]) -> bool:
        """Whether the content of this host's last import has been written to the path again since."""
        local = self._local
        return local is not None and local.ended_with(content) and self._written_ms > local.began_ms

    def others(self) -> Iterator[tuple[ImportState, str]]:
        """Yield the handler's imports of other files into this store, newest first, with the paths of their digests."""
        for name in self._recent_names():
            path = os.path.join(self._folder, name)
            with suppress(ConfigError):
                state = _read_state(path)
                if state and self._owner.group in ("", state.group):
                    yield state, path + ".rows"

    def _recent_names(self) -> list[str]:
        """Return the names of the handler's other state files."""
        with suppress(OSError), open(self._recent_path, encoding="latin-1") as file:
            names = re.findall(r"[0-9a-f]{32}\.json", file.read())
            return [name for name in names if name != os.path.basename(self._path)]
        return []

    def _list_as_recent(self) -> None:
        names = [os.path.basename(self._path), *self._recent_names()]
        with suppress(OSError):
            _write_text(self._recent_path, "\n".join(names[:MAX_SEARCHED]))

    def lock(self, fresh: ImportState, shown: str, resources: ExitStack) -> LockedState:
        """Lock the state file until `resources` is closed. Call this before any read. Raises ConfigError."""
        resources.callback(native.close_lock, self._acquire_lock(shown))
        last = self.last(fresh.content)
        if last is not None and (self._local is None or self._local.lane != last.lane):
            with suppress(FileNotFoundError):
                native.remove(self.digests_path + ".dropped")
        if last is not None and self._has_imported(last, fresh.content):
            self._mark_as_used()
        self._list_as_recent()
        return self.begin(fresh)

    def _has_imported(self, last: ImportState, content: dict[str, object]) -> bool:
        """Return whether this is the content of the last import, or of its last correction."""
        if last.content == content:
            return True
        digests = Digests.open(self.digests_path, last.lane)
        return digests is not None and digests.corrected_content == content["sha256"]

    def _mark_as_used(self) -> None:
        """Keep an import's files even if it is refused. Without them, its rows would run again."""
        now = SYSTEM.now_us() / 1e6
        for path in self._path, self.digests_path, self.digests_path + SPELLINGS_SUFFIX:
            with suppress(OSError):
                os.utime(path, (now, now))

    def begin(self, fresh: ImportState) -> LockedState:
        """Return the state of a new run, without locking or writing it.

        Without the lock, it can only be used to predict an import.
        """
        fresh.began_ms = fresh.updated_ms = SYSTEM.now_us() // 1000
        return LockedState(fresh, self._path, self.publish)

    def _acquire_lock(self, shown: str) -> int:
        """Lock the import, and return the descriptor of the lock file."""
        try:
            os.makedirs(self._folder, mode=0o700, exist_ok=True)
            lock = native.open_file(self._path + ".lock", os.O_RDWR | os.O_CREAT)
        except OSError as error:
            raise ConfigError(
                f"--state-dir: cannot store import state in {self._folder}: {error.strerror}. Use a writable folder."
            ) from error
        try:
            native.lock(lock)
        except OSError:
            os.close(lock)
            raise ImportBusy(f"{shown}: another process is importing this file. Wait for it to finish.") from None
        # The modification time keeps the lock file from being deleted as unused.
        native.touch(lock, self._path + ".lock")
        self._delete_unused()
        return lock

    def _delete_unused(self) -> None:
        """Delete the state files that have been unused for MAX_UNUSED_S."""
        now = SYSTEM.now_us() / 1e6
        marker = os.path.join(self._folder, ".batchq-swept")
        with suppress(OSError):
            if abs(now - os.stat(marker).st_mtime) < SWEEP_S:
                return
        with suppress(OSError):
            _write_text(marker, "")
        with suppress(OSError):
            for entry in os.scandir(self._folder):
                if _OWN_FILE.fullmatch(entry.name) and entry.stat().st_mtime < now - MAX_UNUSED_S:
                    os.unlink(entry.path)


def _write_text(path: str, text: str) -> None:
    with open(native.open_file(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), "wb") as file:
        file.write(text.encode())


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


def remember_report(folder: str, sha256: str) -> None:
    """Record that a table with this content has no edits that the store lacks, so that it can be replaced."""
    with suppress(OSError):
        os.makedirs(folder, mode=0o700, exist_ok=True)
        _write_text(os.path.join(folder, f"{sha256}.table"), "")


def is_known_report(folder: str, sha256: str) -> bool:
    return os.path.exists(os.path.join(folder, f"{sha256}.table"))


class LockedState:
    """The state of the running import. This process holds its lock, and saves it to the state file."""

    def __init__(self, state: ImportState, path: str, publish: Callable[[ImportState], None]) -> None:
        self.state = state
        #: See `batchq.features.imports.corrections.digests`.
        self.digests_path = path + ".rows"
        #: See `batchq.features.feeds.key_file`. It is never deleted, because it lists what the target has.
        self.keys_path = path.removesuffix(".json") + ".keys"
        #: Whether an earlier run read the whole file.
        self.was_finished = state.finished
        #: Saves a state in the store.
        self.publish = publish
        #: The `updated_ms` that this run has last saved in the store.
        self._published_ms: int | None = None
        #: For each queue that has answered this run, a time no later than the last chunk that it accepted.
        self._accepted_ms: dict[str, int] = {}
        self._path = path
        self._written_at = 0.0

    def resume(self, before: ImportState) -> None:
        self.state, self.was_finished = before, before.finished

    def compare_with(self, before: ImportState, compared_as: dict[str, object] | None) -> None:
        """Enqueue only changed rows. Their chunks are not those of any earlier import of the same content."""
        self.state.compared_with, self.state.nonce = before.lane, random_name(16)
        self.state.compared_as = compared_as

    def sending(self) -> None:
        """Record, before the first chunk is sent, that the import has started."""
        if self._published_ms is None and not self.was_finished:
            self.publish(replace(self.state, sent=True))
            self._published_ms = self.state.updated_ms
            self.state.sent = True
            self._write(flush=True)

    def record_chunk(self, queue: str, *, is_new: bool) -> None:
        """Extend the time in which the import can resume, as far as its idempotency keys last.

        Only a new chunk renews a queue's idempotency key. A run repeats all earlier chunks before its first one.
        """
        if is_new:
            self._accepted_ms[queue] = SYSTEM.now_us() // 1000
        else:
            self._accepted_ms.setdefault(queue, self.state.updated_ms)
        self._renew(min(self._accepted_ms.values()))

    def record_full_queue(self) -> None:
        """Extend the time in which the import can resume, if no chunk is stored yet.

        If not even the first chunk is stored, there is no key that could expire.
        """
        if not self._accepted_ms:
            self._renew(SYSTEM.now_us() // 1000)

    def _renew(self, updated_ms: int) -> None:
        self.state.updated_ms = updated_ms
        if self._published_ms is not None and updated_ms >= self._published_ms + PUBLISH_MS:
            self._published_ms = updated_ms
            # With the older time, another host only refuses the import sooner.
            with suppress(StoreError):
                self.publish(self.state)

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
            if finished:
                # Otherwise another host takes the import for interrupted, and resuming it enqueues nothing.
                with suppress(StoreError):
                    self.publish(self.state)

    def _write(self, *, flush: bool = False) -> None:
        """Replace the state file atomically. Raises ConfigError."""
        self._written_at = time.monotonic()
        data = orjson.dumps(asdict(self.state), option=orjson.OPT_INDENT_2)
        try:
            if flush:
                write_durably(self._path, [data])
            else:
                _write_text(self._path + ".tmp", data.decode())
                native.replace(self._path + ".tmp", self._path)
        except OSError as error:
            raise ConfigError(f"--state-dir: {self._path}: {error.strerror}. Free some space and run again.") from error
