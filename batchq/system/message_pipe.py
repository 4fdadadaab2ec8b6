"""A pipe with many writing processes and one reader. It has no lock, so a writer can be killed at any moment."""

from __future__ import annotations

import os
import select
import struct
from collections.abc import Iterator
from contextlib import suppress

#: A part's sender and topic, the size of its whole message, and its offset in that message.
_HEAD = struct.Struct("<IQQQ")
#: The kernel writes up to PIPE_BUF bytes completely or not at all.
_PART_BYTES = select.PIPE_BUF - _HEAD.size
#: At least the capacity of a pipe, so that a read never ends inside a part.
_READ_BYTES = 1 << 20


class MessagePipe:
    def __init__(self) -> None:
        self.read_fd, self._write_fd = os.pipe()
        os.set_blocking(self.read_fd, False)
        #: By sender and topic, the messages whose last part has not arrived.
        self._incomplete: dict[tuple[int, int], bytearray] = {}

    def send(self, topic: int, message: bytes) -> None:
        """Send a message that is not empty. In each process, only one thread may use a topic."""
        for offset in range(0, len(message), _PART_BYTES):
            head = _HEAD.pack(os.getpid(), topic, len(message), offset)
            os.write(self._write_fd, head + message[offset : offset + _PART_BYTES])

    def receive(self) -> Iterator[tuple[int, bytes]]:
        """Yield the topic and the contents of each message that has arrived completely. This never waits."""
        data, position = b"", 0
        with suppress(BlockingIOError):
            data = os.read(self.read_fd, _READ_BYTES)
        while position < len(data):
            pid, topic, size, offset = _HEAD.unpack_from(data, position)
            start = position + _HEAD.size
            position = start + min(size - offset, _PART_BYTES)
            if offset == 0:
                self._incomplete[pid, topic] = bytearray()
            self._incomplete[pid, topic] += data[start:position]
            if offset + _PART_BYTES >= size:
                yield topic, bytes(self._incomplete.pop((pid, topic)))
