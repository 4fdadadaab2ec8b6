"""A TCP proxy that breaks connections between a client and a real server.

It parses enough RESP2 to count requests and replies across all connections. Tests choose faults by number or
content, so nothing depends on timing.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator

import hiredis

from tests.support.waiting import DEADLINE_S


def _end_of(data: bytes, start: int) -> int:
    """Return the end of the frame that begins at `start`, or -1 if it is incomplete."""
    line = data.find(b"\r\n", start)
    if line < 0:
        return -1
    kind, end = data[start : start + 1], line + 2
    if kind not in (b"$", b"*"):
        return end
    count = int(data[start + 1 : line])
    if count < 0:
        return end
    if kind == b"$":
        return end + count + 2 if len(data) >= end + count + 2 else -1
    for _ in range(count):
        end = _end_of(data, end)
        if end < 0:
            return -1
    return end


class Frames:
    """Cuts a stream into whole requests or replies."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> Iterator[bytes]:
        self._rest += data
        while self._rest and (end := _end_of(self._rest, 0)) > 0:
            frame, self._rest = self._rest[:end], self._rest[end:]
            yield frame


class Held:
    """A request that the proxy delays, so that it arrives after its sender has given up."""

    def __init__(self, wanted: Callable[[bytes, int], bool], after: int | None, hang_up: bool) -> None:
        self.wanted = wanted
        self.hang_up = hang_up
        #: Release the request after this number of other replies. With None, wait for `release`.
        self.after = after
        self.caught = threading.Event()
        self.answered = threading.Event()
        #: Nothing released the request before the deadline, which fails the test.
        self.is_overdue = False
        self._free = threading.Event()
        self._seen_at = 0

    def catch(self, client: socket.socket, replies: int) -> None:
        self._seen_at = replies
        self.caught.set()
        if self.hang_up:
            client.shutdown(socket.SHUT_RDWR)
        self.is_overdue = not self._free.wait(DEADLINE_S)

    def check(self) -> None:
        assert not self.is_overdue, f"a held request was not released within {DEADLINE_S:g} s"

    def replied(self, replies: int) -> None:
        if self.caught.is_set() and self.after is not None and replies - self._seen_at >= self.after:
            self._free.set()

    def release(self) -> None:
        """Forward the request, if one was caught, and wait for the server's reply."""
        self._free.set()
        if self.caught.is_set() and not self.answered.wait(DEADLINE_S):
            raise AssertionError(f"the late request was not answered within {DEADLINE_S:g} s")
        self.check()


class Proxy:
    """Listens on a loopback port of its own. A context manager."""

    def __init__(self, port: int) -> None:
        self._target = port
        self._lock = threading.Lock()
        self.requests = 0
        self.replies = 0
        self.connections = 0
        #: The number of the reply before which the connection is closed.
        self.cut_before: int | None = None
        #: The number of the reply after which the connection ends.
        self.cut_after: int | None = None
        #: Called with each reply. True closes the connection, so the command has run but its reply is lost.
        self.cut: Callable[[bytes], bool] | None = None
        self.held: Held | None = None
        self._holds: list[Held] = []
        #: Forward nothing but keep connections open, like an unreachable peer.
        self.silent = False
        #: Connections up to this number forward nothing.
        self._forgotten = 0
        #: Ends each new connection at once.
        self.refusing = False
        #: Bytes to replace in replies, and their replacement of the same length.
        self.rewrite: tuple[bytes, bytes] | None = None
        #: Called with each request. If it returns an error text, the client gets that and the request does not run.
        self.refuse: Callable[[bytes], str | None] | None = None
        self._closed = threading.Event()
        self._open: set[socket.socket] = set()
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=128)
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}/0"

    def hold(self, wanted: Callable[[bytes, int], bool], after: int | None = None, *, hang_up: bool = False) -> Held:
        """Holds the next request for which `wanted(request, number)` is true.

        With `hang_up`, its sender is disconnected, so it gives up without a timeout.
        """
        self.held = Held(wanted, after, hang_up)
        self._holds.append(self.held)
        return self.held

    def forget_all(self) -> None:
        """Make existing connections silent but keep them open, as after the peer loses power. New ones work."""
        self._forgotten = self.connections

    def cut_all(self) -> None:
        """Close all connections, as a killed server does."""
        for one in list(self._open):
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close all connections. Raise AssertionError if a request was held beyond the deadline."""
        self._closed.set()
        # Closing the listener does not interrupt accept().
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut_all()
        for held in self._holds:
            held._free.set()
            held.check()

    def __enter__(self) -> Proxy:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    # -- connections

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            if self.refusing:
                client.close()
                continue
            try:
                server = socket.create_connection(("127.0.0.1", self._target), timeout=DEADLINE_S)
            except OSError:
                client.close()
                continue
            server.settimeout(None)
            for one in (client, server):
                # macOS refuses this if the peer has already reset the connection.
                with contextlib.suppress(OSError):
                    one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.connections += 1
            self._open |= {client, server}
            #: Held requests, by their position on this connection.
            waiting: dict[int, Held] = {}
            for pump in (self._to_server, self._to_client):
                threading.Thread(target=pump, args=(client, server, waiting, self.connections), daemon=True).start()

    def _to_server(
        self, client: socket.socket, server: socket.socket, waiting: dict[int, Held], connection_number: int
    ) -> None:
        frames, position = Frames(), 0
        with contextlib.suppress(OSError):
            while data := client.recv(65536):
                for frame in frames.feed(data):
                    position += 1
                    with self._lock:
                        self.requests += 1
                        held, number, replies = self.held, self.requests, self.replies
                        caught = held is not None and not held.caught.is_set() and held.wanted(frame, number)
                        if caught:
                            self.held = None
                            self._last_held = held
                    if held is not None and caught:
                        waiting[position] = held
                        held.catch(client, replies)
                    self._wait_while_silent(connection_number)
                    if self.refuse is not None and (error := self.refuse(frame)):
                        # The server produces the error, which keeps the replies in order.
                        frame = hiredis.pack_command(("EVAL", "return {err = ARGV[1]}", 0, error))
                    server.sendall(frame)
        # Close only this direction, so that the server still runs the requests that it received.
        with contextlib.suppress(OSError):
            server.shutdown(socket.SHUT_WR)

    def _to_client(
        self, client: socket.socket, server: socket.socket, waiting: dict[int, Held], connection_number: int
    ) -> None:
        frames, position = Frames(), 0
        with contextlib.suppress(OSError):
            while data := server.recv(65536):
                for frame in frames.feed(data):
                    position += 1
                    self._wait_while_silent(connection_number)
                    if not self._reply(client, frame, waiting, position):
                        break
                else:
                    continue
                break
        for one in (client, server):
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
            self._open.discard(one)
            one.close()

    _last_held: Held | None = None

    def _reply(self, client: socket.socket, frame: bytes, waiting: dict[int, Held], position: int) -> bool:
        """Forward a reply. Return False if the connection must be closed."""
        with self._lock:
            self.replies += 1
            number = self.replies
        if self._last_held is not None and self._last_held not in waiting.values():
            self._last_held.replied(number)
        if number == self.cut_before or (self.cut is not None and self.cut(frame)):
            return False
        if self.rewrite is not None:
            frame = frame.replace(*self.rewrite)
        with contextlib.suppress(OSError):
            # Drain the reply even if the client has disconnected.
            client.sendall(frame)
        if (answered := waiting.get(position)) is not None:
            answered.answered.set()
        return number != self.cut_after

    def _wait_while_silent(self, connection_number: int) -> None:
        while (self.silent or connection_number <= self._forgotten) and not self._closed.wait(0.01):
            pass
