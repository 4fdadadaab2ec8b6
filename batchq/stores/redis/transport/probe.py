"""Finds out whether a failed cluster node answers again, without making calls to other nodes wait."""

import selectors
import socket
from contextlib import suppress
from typing import NamedTuple

from batchq.core.util.clock import monotonic
from batchq.stores.redis.transport.url import Address
from batchq.system.resolver import resolve

#: The pause after a refused attempt, and how long an unanswered one lasts.
PAUSE_S = 0.5
ATTEMPT_S = 3.0
#: A new attempt blocks twice for this long, which is enough for a healthy node nearby.
_WAIT_S = 0.02
_RESOLVE_S = 0.25


class _Attempt(NamedTuple):
    sock: socket.socket
    is_sent: bool


class Probe:
    """Sends PING on a non-blocking socket. Any response counts, including a TLS alert or a request to authenticate."""

    def __init__(self, address: Address, reason: str, pause_s: float) -> None:
        self._address = address
        #: The error that made the node count as down.
        self.reason = reason
        self._next_at = monotonic() + pause_s
        self._has_answered = False
        self._count = 0
        #: A thread removes the attempt while it uses it, so no lock is needed.
        self._attempts: list[_Attempt] = []

    def has_answered(self) -> bool:
        if not self._has_answered:
            with suppress(IndexError):
                self._advance(self._attempts.pop(), 0)
        if not self._has_answered and monotonic() >= self._next_at:
            self.close()
            self._next_at = monotonic() + ATTEMPT_S
            self._start()
        return self._has_answered

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._attempts.pop().sock.close()

    def _start(self) -> None:
        try:
            hosts = resolve(self._address[0], _RESOLVE_S)
            self._count += 1
            host = hosts[self._count % len(hosts)]
            sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        except OSError:
            # Leave the decision to a real call, which has more time for a slow resolver.
            self._has_answered = True
            return
        sock.setblocking(False)
        sock.connect_ex((host, self._address[1]))
        self._advance(_Attempt(sock, is_sent=False), _WAIT_S)

    def _advance(self, attempt: _Attempt, wait_s: float) -> None:
        sock, is_sent = attempt
        try:
            if not is_sent and _is_ready(sock, selectors.EVENT_WRITE, wait_s):
                sock.send(b"PING\r\n")
                is_sent = True
            if not (is_sent and _is_ready(sock, selectors.EVENT_READ, wait_s)):
                self._attempts.append(_Attempt(sock, is_sent))
                return
            self._has_answered = True
        except OSError:
            self._next_at = monotonic() + PAUSE_S
        sock.close()


def _is_ready(sock: socket.socket, event: int, wait_s: float) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(sock, event)
        return bool(selector.select(wait_s))
