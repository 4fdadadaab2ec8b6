"""Counts the commands and round trips that pass through a `Proxy`."""

import threading
from collections import defaultdict, deque
from collections.abc import Container
from typing import NamedTuple


class Count(NamedTuple):
    commands: int
    #: The sum of each connection's sequential round trips. A pipeline is one.
    trips: int
    #: The sequential round trips of all connections together, so calls that overlap count once.
    chain: int
    #: The size of the requests and replies.
    bytes: int


class _Event(NamedTuple):
    port: int
    is_request: bool
    size: int


class _Chain:
    """The longest sequence of requests in which each was sent after the reply to the one before."""

    def __init__(self) -> None:
        self.length = 0
        self._answered = 0
        self._waiting: dict[int, deque[int]] = defaultdict(deque)

    def add(self, event: _Event) -> None:
        waiting = self._waiting[event.port]
        if event.is_request:
            self.length = self._answered + 1
            waiting.append(self.length)
        elif waiting:
            self._answered = max(self._answered, waiting.popleft())


class Traffic:
    """Requests and replies, in the order in which the clients sent and received them.

    Calls overlap reliably only if the proxy has an `rtt_ms`. So do the parts of a pipeline of more than 64 KB.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._events: list[_Event] = []

    def record(self, port: int, frames: list[bytes], *, is_request: bool) -> None:
        with self._lock:
            self._events.extend(_Event(port, is_request, len(frame)) for frame in frames)

    def reset(self) -> None:
        """Start counting again."""
        with self._lock:
            self._events.clear()

    def count(self, ports: Container[int] | None = None) -> Count:
        """Return the totals since the last `reset`. `ports` selects connections by their client's local port."""
        with self._lock:
            events = [event for event in self._events if ports is None or event.port in ports]
        together = _Chain()
        by_port: dict[int, _Chain] = defaultdict(_Chain)
        for event in events:
            together.add(event)
            by_port[event.port].add(event)
        return Count(
            commands=sum(event.is_request for event in events),
            trips=sum(chain.length for chain in by_port.values()),
            chain=together.length,
            bytes=sum(event.size for event in events),
        )
