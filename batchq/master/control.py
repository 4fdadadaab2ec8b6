"""The control socket beside the pid file, and the base class for servers inside the master's loop.

The socket has mode 0600, and works while the store is unavailable. Requests and replies are lines of JSON:

    {"do": "ping"}    {"do": "status"}    {"do": "workers"}    {"do": "stop", "at_once": false}
    {"do": "quiet"}   {"do": "resume"}    {"do": "reload"}     {"do": "resize", "processes": 4}

    {"ok": true, ...}   {"ok": false, "error": "..."}
"""

import contextlib
import errno
import os
import selectors
import socket
import stat
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from batchq import log
from batchq.core.util.clock import monotonic
from batchq.core.util.json import orjson
from batchq.errors import BatchqError
from batchq.master.tasks.base import SLICE_S, Task

MAX_BYTES = 4096
#: The oldest client is disconnected if more connect.
MAX_CLIENTS = 16
#: Every client is disconnected after this long.
CLIENT_S = 10.0


@dataclass(eq=False, slots=True)
class ControlClient:
    socket: socket.socket
    until: float
    received: bytes = b""
    #: The parts of the reply that have not been produced yet.
    reply: Iterator[bytes] | None = None
    unsent: bytes = b""
    #: Close the connection once the reply has been sent.
    is_closing: bool = False


class LoopServer(Task, ABC):
    """A server that never blocks. It disconnects clients that stall or send too much."""

    def __init__(self, listening: socket.socket, selector: selectors.BaseSelector) -> None:
        self._selector = selector
        self._clients: list[ControlClient] = []
        self._socket = listening
        self._socket.setblocking(False)
        self.fd = self._socket.fileno()
        selector.register(self._socket, selectors.EVENT_READ, self._accept)

    @abstractmethod
    def is_complete(self, received: bytes) -> bool:
        """Return whether the data starts with a complete request."""

    @abstractmethod
    def answer(self, client: ControlClient) -> Iterator[bytes]:
        """Consume the first request and yield the reply. Slow work must yield empty parts in between."""

    @abstractmethod
    def too_long(self) -> bytes:
        """Return the reply to a request above MAX_BYTES."""

    def _accept(self, mask: int) -> None:
        for _ in range(MAX_CLIENTS):
            try:
                accepted, _ = self._socket.accept()
            except OSError:
                return  # No more clients are waiting.
            accepted.setblocking(False)
            if len(self._clients) >= MAX_CLIENTS:
                self._disconnect(self._clients[0])
            client = ControlClient(accepted, monotonic() + CLIENT_S)
            self._clients.append(client)
            self._selector.register(
                accepted, selectors.EVENT_READ, lambda mask, client=client: self._serve(client, mask)
            )

    def _serve(self, client: ControlClient, mask: int) -> None:
        if client not in self._clients:
            return  # It was disconnected earlier in this turn.
        try:
            if mask & selectors.EVENT_READ:
                self._receive(client)
            self._send(client)
        except OSError:
            self._disconnect(client)

    def _receive(self, client: ControlClient) -> None:
        got = client.socket.recv(MAX_BYTES)
        client.received += got
        client.is_closing = not got
        if not self.is_complete(client.received) and len(client.received) > MAX_BYTES:
            client.unsent = self.too_long()
            client.received, client.is_closing = b"", True

    def _send(self, client: ControlClient) -> None:
        """Work on one reply per turn of the loop, so that a flood of requests cannot block it."""
        if self.is_complete(client.received) and not client.unsent and client.reply is None:
            client.reply = self.answer(client)
        until = monotonic() + SLICE_S
        for part in client.reply or ():
            client.unsent += part
            if monotonic() >= until:
                break
        else:
            client.reply = None
        with contextlib.suppress(BlockingIOError):
            while client.unsent:
                client.unsent = client.unsent[client.socket.send(client.unsent) :]
        busy = bool(client.unsent or client.reply) or self.is_complete(client.received)
        if client.is_closing and not busy:
            self._disconnect(client)
            return
        # Read no more requests until the reply has been sent.
        wanted = selectors.EVENT_WRITE if busy else selectors.EVENT_READ
        self._selector.modify(client.socket, wanted, self._selector.get_key(client.socket).data)

    def run(self) -> None:
        now = monotonic()
        for client in [client for client in self._clients if now >= client.until]:
            if client.reply is not None:
                self.on_slow_reply()
            self._disconnect(client)

    def on_slow_reply(self) -> None:
        """Called when a client is disconnected because its reply was not ready within CLIENT_S."""

    def _disconnect(self, client: ControlClient) -> None:
        self._clients.remove(client)
        with contextlib.suppress(KeyError, ValueError):
            self._selector.unregister(client.socket)
        client.socket.close()

    def close_in_child(self) -> None:
        for client in self._clients:
            client.socket.close()
        self._socket.close()

    def close(self) -> None:
        for client in list(self._clients):
            self._disconnect(client)
        self._selector.unregister(self._socket)
        self._socket.close()


Answer = Callable[[dict[str, Any]], dict[str, Any]]

#: The longest socket path that every system accepts.
MAX_PATH = 100


class NoControl(BatchqError):
    """No master answers: there is none, it belongs to another user, or it is still starting."""


@contextlib.contextmanager
def _reachable(path: str) -> Iterator[str]:
    """Provide a name for the socket that is short enough. Raises OSError if there is none."""
    if len(os.fsencode(path)) <= MAX_PATH:
        yield path
        return
    folder = os.open(os.path.dirname(path) or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        by_number = f"/proc/self/fd/{folder}"
        if not os.path.exists(by_number):
            raise OSError(errno.ENAMETOOLONG, f"the socket path exceeds the limit of {MAX_PATH} bytes")
        yield f"{by_number}/{os.path.basename(path)}"
    finally:
        os.close(folder)


class ControlServer(LoopServer):
    """`answer` is called in the master's loop, and must not block."""

    def __init__(self, path: str, selector: selectors.BaseSelector, answer: Answer, fd: int | None = None) -> None:
        """`fd` is the listening socket from before a reload. Raises OSError."""
        self.path = path
        self._answer = answer
        super().__init__(_listen(path) if fd is None else socket.socket(fileno=fd), selector)

    def is_complete(self, received: bytes) -> bool:
        return b"\n" in received

    def answer(self, client: ControlClient) -> Iterator[bytes]:
        line, _, client.received = client.received.partition(b"\n")
        yield orjson.dumps(self._reply(line)) + b"\n"

    def too_long(self) -> bytes:
        return orjson.dumps({"ok": False, "error": f"the request line exceeds {MAX_BYTES} bytes"}) + b"\n"

    def _reply(self, line: bytes) -> dict[str, Any]:
        try:
            request = orjson.loads(line)
            if not isinstance(request, dict):
                raise ValueError("not a JSON object")
        except ValueError:
            return {"ok": False, "error": 'expected one JSON object per line, as in {"do": "status"}'}
        try:
            return {"ok": True, **self._answer(request)}
        except BatchqError as error:
            return {"ok": False, "error": str(error)}
        except Exception as error:  # noqa: BLE001 - a bug here must not end the master
            log.event("error", "control_failed", error=repr(error), exc=error)
            return {"ok": False, "error": repr(error)}

    def close(self) -> None:
        super().close()
        with contextlib.suppress(OSError):
            os.unlink(self.path)


def _listen(path: str) -> socket.socket:
    with contextlib.suppress(FileNotFoundError):
        if not stat.S_ISSOCK(os.lstat(path).st_mode):
            raise FileExistsError(17, "the path exists and is not a socket")
        os.unlink(path)  # We hold the pid file's lock, so a killed master left it.
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    # A chmod would leave the socket open to others for a moment.
    before = os.umask(0o177)
    try:
        with _reachable(path) as name:
            listening.bind(name)
        listening.listen(128)
    except BaseException:
        listening.close()
        raise
    finally:
        os.umask(before)
    return listening


def _connect(connection: socket.socket, name: str, until: float) -> None:
    """Retry while the socket's backlog is full."""
    while True:
        try:
            return connection.connect(name)
        except BlockingIOError:
            if monotonic() > until:
                raise
            time.sleep(0.01)


def ask(path: str, request: dict[str, Any], timeout_s: float = 5.0) -> dict[str, Any]:
    """Return the master's reply. Raises NoControl if none comes in time, and BatchqError if it is a refusal."""
    until = monotonic() + timeout_s
    received = b""
    while not received:
        try:
            # A reload closes open connections. Every request is safe to repeat.
            received = _ask_once(path, orjson.dumps(request) + b"\n", until)
        except OSError as error:
            raise NoControl(f"{path}: no master answers ({error.strerror or error})") from None
    answer: dict[str, Any] = orjson.loads(received)
    if not answer.get("ok"):
        raise BatchqError(f"{path}: {answer.get('error', 'refused')}")
    return answer


def _ask_once(path: str, line: bytes, until: float) -> bytes:
    """Return the reply, or empty bytes if the master closed the connection. Raises OSError."""
    received = b""
    if monotonic() > until:
        raise TimeoutError(0, "the connection was closed repeatedly")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(max(0.001, until - monotonic()))
        with _reachable(path) as name:
            _connect(connection, name, until)
        with contextlib.suppress(ConnectionResetError, BrokenPipeError):
            connection.sendall(line)
            while not received.endswith(b"\n"):
                connection.settimeout(max(0.001, until - monotonic()))
                got = connection.recv(65536)
                if not got:
                    return b""
                received += got
    return received if received.endswith(b"\n") else b""
