"""Implements `forward_confirm`: keeps forwarded files in inbox/sent until Redis can no longer lose their jobs.

A file's name there starts with the id of the server process that received it. If that id changes, the file returns to
work/ and is forwarded again, and its idempotency keys skip the jobs that survived.
"""

import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice

from batchq import log
from batchq.core.util.clock import Clock
from batchq.errors import StoreFull
from batchq.spool.disk import fs
from batchq.spool.disk.folder import SMALL, Folder, may_have
from batchq.spool.inbox import Inbox
from batchq.stores.redis.durability import SYNC_TIMEOUT_MS, ForwardConfirm
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport.outage import Outage

#: The least time for which a file is kept. `waitaof` needs one because some servers confirm too early under everysec.
_HOLD_S = {"reply": 0.0, "waitaof": 2.0, "grace": 5.0}

#: The most files that one check deletes or returns to work/.
_SLICE_FILES = 2000

_SENT_NAME = re.compile(r"[0-9a-f]{8}-.+", re.DOTALL)


class SentFiles:
    """Confirms files in rounds: a round covers the files that were in sent/ when it began.

    Hold the inbox's lock for `add` and `check`. Methods that ask the server raise StoreUnavailable or StoreFull, and
    SpoolError if it does not support the mode.
    """

    def __init__(
        self,
        store: RedisStore,
        inbox: Inbox,
        mode: ForwardConfirm,
        clock: Clock,
        is_ours: Callable[[str], bool],
        hold_s: float | None,
    ) -> None:
        self._store = store
        self._inbox = inbox
        self._folder = Folder(inbox.layout.sent)
        self._mode = mode
        self._clock = clock
        self._is_ours = is_ours
        self._hold_s = _HOLD_S[mode] if hold_s is None else hold_s
        #: The longest that a round takes on a healthy server.
        self.round_s = self._hold_s + (SYNC_TIMEOUT_MS / 1000 if mode == "waitaof" else 0.0)
        self._is_supported = False
        # Reading the server's id is a write, which would move the position that the round waits for.
        self._id_probe, self._round_probe = store.persistence_probe(), store.persistence_probe()
        #: The files of the current round, those that are yet to be deleted, and those yet to be returned. Newest first.
        self._round: list[str] = []
        self._confirmed: list[str] = []
        self._lost: list[str] = []
        #: The server that had received all files at the latest listing.
        self._listed_id = ""
        self._round_began = 0.0
        self._overdue = Outage(store.destination, ("unconfirmed", "confirmed"))

    @property
    def is_returning(self) -> bool:
        """Whether lost files are still in sent/. No other file may be forwarded before them."""
        return bool(self._lost)

    @property
    def has_more(self) -> bool:
        """Whether the next check has work at once."""
        return bool(self._lost or self._confirmed)

    def names(self) -> list[str]:
        """List the files, newest first."""
        return sorted(filter(self._is_wanted, self._folder.scan()), reverse=True)

    def may_have_files(self) -> bool:
        return may_have(self._folder.scan(), self._is_wanted)

    def prepare(self, queues: Sequence[str]) -> str:
        """Return the id of the server that is about to receive jobs for these queues."""
        if not self._is_supported:
            self._store.check_confirm(self._mode)
            self._is_supported = True
        return self._server_id(queues)

    def add(self, name: str, server_id: str) -> None:
        """Move a forwarded file from work/ to sent/."""
        fs.make_dir(self._folder.path)
        self._inbox.move_out(name, self._path(f"{server_id}-{name}"))
        if server_id != self._listed_id:
            self._listed_id = ""
        fs.passed("W4")

    def has_lost(self) -> bool:
        """Return whether an earlier server process received any file. The folder is listed once for each server."""
        if self._mode == "reply" or not self.may_have_files():
            return False
        server_id = self._server_id()
        names = islice(self._folder.scan(), SMALL if server_id == self._listed_id else None)
        is_lost = any(not name.startswith(server_id) and self._is_wanted(name) for name in names)
        self._listed_id = "" if is_lost else server_id
        return is_lost

    def check(self) -> None:
        """Delete some confirmed files, and return some of those that must be forwarded again to work/."""
        if self._mode == "reply":
            # A process with another setting left them.
            self._lost = self._lost or self.names()
        elif not self._lost:
            try:
                self._check_server()
            except StoreFull as error:
                self._overdue.begin(error)
        for name in _pop_slice(self._lost):
            with suppress(FileNotFoundError):
                self._inbox.move_back(self._path(name), name.partition("-")[2])
        self._delete_confirmed()

    def _check_server(self) -> None:
        # Read the clock first: the server must still be the same after the round's time has passed.
        elapsed_s = self._clock.monotonic() - self._round_began
        if self.has_lost():
            server_id = self._server_id()
            self._lost = [name for name in self.names() if not name.startswith(server_id)]
            self._round = []
            log.event("warning", "forwarding_again", files=len(self._lost), why="the server was restarted or replaced")
            return
        if self._round and not fs.is_there(self._path(self._round[-1])):
            # Another process has deleted or returned files.
            self._round = sorted(set(self._round).intersection(self.names()), reverse=True)
        if self._round and elapsed_s >= self._hold_s:
            self._end_round(elapsed_s)
        if not self._round and not self._confirmed and (names := self.names()):
            server_id = self._round_probe.write(self._store.probe_keys())
            self._round = [name for name in names if name.startswith(server_id)]
            self._round_began = self._clock.monotonic()
            if len(self._round) < len(names):
                self._listed_id = ""

    def _delete_confirmed(self) -> None:
        for name in _pop_slice(self._confirmed):
            fs.remove(self._path(name))
            fs.passed("W5")

    def _end_round(self, elapsed_s: float) -> None:
        if self._mode == "grace" or self._round_probe.is_synced():
            self._overdue.end()
            self._confirmed, self._round = self._round, []
            self._delete_confirmed()
        elif not self._round_probe.has_written:
            self._round = []
        elif elapsed_s >= self.round_s:
            self._overdue.begin(
                TimeoutError("the server has not synced the forwarded jobs; check its appendfsync setting")
            )

    def _server_id(self, queues: Sequence[str] = ()) -> str:
        # Unlike the probe, this fails at once during a known outage.
        self._store.ping()
        return self._id_probe.write(self._store.probe_keys(queues))

    def _is_wanted(self, name: str) -> bool:
        return _SENT_NAME.fullmatch(name) is not None and self._is_ours(name)

    def _path(self, name: str) -> str:
        return os.path.join(self._folder.path, name)


def _pop_slice(names: list[str]) -> list[str]:
    """Remove and return the oldest names of a list that has the newest first."""
    return [names.pop() for _ in range(min(len(names), _SLICE_FILES))]
