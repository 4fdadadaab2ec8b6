"""Implements `forward_confirm`: keeps forwarded files in inbox/sent until Redis can no longer lose their jobs.

A file's name there starts with the id of the server process that received it. If that id changes, the file returns to
work/ and is forwarded again, and its idempotency keys skip the jobs that survived.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress

from batchq import log
from batchq.core.clock import Clock
from batchq.errors import StoreFull
from batchq.spool.disk import fs
from batchq.spool.disk.layout import Layout
from batchq.stores.redis.durability import SYNC_TIMEOUT_MS, ForwardConfirm
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport.outage import Outage

#: The least time for which a file is kept. `waitaof` needs one because some servers confirm too early under everysec.
_HOLD_S = {"reply": 0.0, "waitaof": 2.0, "grace": 5.0}

_SENT_NAME = re.compile(r"[0-9a-f]{8}-.+", re.DOTALL)


class SentFiles:
    """Confirms files in rounds: a round covers the files that were in sent/ when it began.

    Hold the inbox's lock for `add` and `check`. Methods that ask the server raise StoreUnavailable or StoreFull, and
    SpoolError if it does not support the mode.
    """

    def __init__(
        self,
        store: RedisStore,
        layout: Layout,
        mode: ForwardConfirm,
        clock: Clock,
        is_ours: Callable[[str], bool],
        hold_s: float | None,
    ) -> None:
        self._store = store
        self._layout = layout
        self._mode = mode
        self._clock = clock
        self._is_ours = is_ours
        self._hold_s = _HOLD_S[mode] if hold_s is None else hold_s
        #: The longest that a round takes on a healthy server.
        self.round_s = self._hold_s + (SYNC_TIMEOUT_MS / 1000 if mode == "waitaof" else 0.0)
        self._is_supported = False
        # Reading the server's id is a write, which would move the position that the round waits for.
        self._id_probe, self._round_probe = store.persistence_probe(), store.persistence_probe()
        self._round: set[str] = set()
        self._round_began = 0.0
        self._overdue = Outage(store.destination, ("unconfirmed", "confirmed"))

    def names(self) -> list[str]:
        return [name for name in fs.names(self._layout.sent) if _SENT_NAME.fullmatch(name) and self._is_ours(name)]

    def prepare(self, queues: Sequence[str]) -> str:
        """Return the id of the server that is about to receive jobs for these queues."""
        if not self._is_supported:
            self._store.check_confirm(self._mode)
            self._is_supported = True
        return self._server_id(queues)

    def add(self, name: str, server_id: str) -> None:
        """Move a forwarded file from work/ to sent/."""
        fs.make_dir(self._layout.sent)
        fs.move(os.path.join(self._layout.work, name), os.path.join(self._layout.sent, f"{server_id}-{name}"))
        fs.passed("W4")

    def lost(self) -> list[str]:
        """Return the files that an earlier server process received."""
        if self._mode == "reply" or not (names := self.names()):
            return []
        server_id = self._server_id()
        return [name for name in names if not name.startswith(server_id)]

    def check(self) -> None:
        """Delete the confirmed files, and return those that must be forwarded again to work/."""
        if self._mode == "reply":
            # A process with another setting left them.
            self._send_again(self.names())
            return
        # Read the clock first: the server must still be the same after the round's time has passed.
        elapsed_s = self._clock.monotonic() - self._round_began
        try:
            if lost := self.lost():
                self._send_again(lost)
                log.event("warning", "forwarding_again", files=len(lost), why="the server was restarted or replaced")
            self._round.intersection_update(self.names())
            if self._round and elapsed_s >= self._hold_s:
                self._end_round(elapsed_s)
            if not self._round and (names := self.names()):
                server_id = self._round_probe.write(self._store.probe_keys())
                self._round = {name for name in names if name.startswith(server_id)}
                self._round_began = self._clock.monotonic()
        except StoreFull as error:
            self._overdue.begin(error)

    def _end_round(self, elapsed_s: float) -> None:
        if self._mode == "grace" or self._round_probe.is_synced():
            self._overdue.end()
            for name in sorted(self._round):
                fs.remove(os.path.join(self._layout.sent, name))
                fs.passed("W5")
            self._round.clear()
        elif not self._round_probe.has_written:
            self._round.clear()
        elif elapsed_s >= self.round_s:
            self._overdue.begin(
                TimeoutError("the server has not synced the forwarded jobs; check its appendfsync setting")
            )

    def _server_id(self, queues: Sequence[str] = ()) -> str:
        # Unlike the probe, this fails at once during a known outage.
        self._store.ping()
        return self._id_probe.write(self._store.probe_keys(queues))

    def _send_again(self, names: Sequence[str]) -> None:
        for name in names:
            with suppress(FileNotFoundError):
                fs.move(os.path.join(self._layout.sent, name), os.path.join(self._layout.work, name.partition("-")[2]))
