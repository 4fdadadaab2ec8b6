"""A TCP proxy that delays, throttles and breaks connections between a client and a real server.

It parses enough RESP2 to count requests and replies across all connections. Tests choose faults by number or
content, so nothing depends on timing. `Proxy.traffic` counts commands and round trips.
"""

import contextlib
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator

import hiredis

from tests.support.traffic import Traffic
from tests.support.waiting import DEADLINE_S

#: How much a throttled link takes from a sender at once.
_PACKET_BYTES = 16384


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


def _is_readable(source: socket.socket, timeout_s: float) -> bool:
    poll = select.poll()
    # The other direction may have closed the socket.
    with contextlib.suppress(ValueError):
        poll.register(source, select.POLLIN)
    return bool(poll.poll(timeout_s * 1000))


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

    def __init__(self, port: int, *, rtt_ms: float = 0, mbit: float | None = None) -> None:
        self._target = port
        #: Each direction is delayed by half of this. A pipeline is delayed once, and TCP's handshake is not delayed.
        self.rtt_ms = rtt_ms
        #: The speed of each direction in Mbit/s, which all connections share. To change it later, also pass one here.
        self.mbit = mbit
        #: When each direction has carried the bytes that it has taken, by whether it carries requests.
        self._free_at = {True: 0.0, False: 0.0}
        self.traffic = Traffic()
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
        #: Drop all packets. Unlike with `silent`, senders' buffers fill, and a request is lost if its sender gives up.
        self.dropping = False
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
        if mbit is not None:
            # As on a real link, bytes that have not crossed it stay in the sender's buffer.
            self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * _PACKET_BYTES)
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
                client, (_, port) = self._listener.accept()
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
                arguments = (client, server, waiting, self.connections, port)
                threading.Thread(target=pump, args=arguments, daemon=True).start()

    def _receive(self, source: socket.socket, *, is_request: bool) -> bytes:
        """Return the next bytes that the link carries, or none at the end of the connection."""
        data = source.recv(_PACKET_BYTES if self.mbit else 65536)
        if self.dropping:
            while self.dropping and not self._closed.wait(0.01):
                pass
            while is_request and _is_readable(source, 0):
                more = source.recv(65536)
                if not more:
                    return b""
                data += more
        if mbit := self.mbit:
            with self._lock:
                # The allowance makes up for a sleep that took too long.
                start = max(self._free_at[is_request], time.monotonic() - 0.05)
                end = self._free_at[is_request] = start + len(data) * 8 / (mbit * 1e6)
            self._closed.wait(end - time.monotonic())
        return data

    def _carry(self, source: socket.socket, port: int, *, is_request: bool) -> Iterator[bytes]:
        """Yield each frame when it reaches the other end. Later frames are read meanwhile, so delays do not add up."""
        frames, is_open = Frames(), True
        in_flight: deque[tuple[float, list[bytes]]] = deque()
        while is_open or in_flight:
            if in_flight:
                wait_s = in_flight[0][0] - time.monotonic()
                if wait_s <= 0:
                    yield from in_flight.popleft()[1]
                    continue
                if not is_open:
                    time.sleep(wait_s)
                    continue
                if not _is_readable(source, wait_s):
                    continue
            data = self._receive(source, is_request=is_request)
            is_open = bool(data)
            whole = list(frames.feed(data))
            if is_request:
                self.traffic.record(port, whole, is_request=True)
            in_flight.append((time.monotonic() + self.rtt_ms / 2000, whole))

    def _to_server(
        self, client: socket.socket, server: socket.socket, waiting: dict[int, Held], connection_number: int, port: int
    ) -> None:
        with contextlib.suppress(OSError):
            for position, frame in enumerate(self._carry(client, port, is_request=True), 1):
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
        self, client: socket.socket, server: socket.socket, waiting: dict[int, Held], connection_number: int, port: int
    ) -> None:
        with contextlib.suppress(OSError):
            for position, frame in enumerate(self._carry(server, port, is_request=False), 1):
                self._wait_while_silent(connection_number)
                self.traffic.record(port, [frame], is_request=False)
                if not self._reply(client, frame, waiting, position):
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
