"""A TCP proxy on loopback that delays each direction by half of a round trip, and keeps pipelines intact.

python delay.py PORT SERVER_PORT ROUND_TRIP_MS
"""

import select
import socket
import sys
import time
from collections import deque
from contextlib import suppress


def serve(port: int, server_port: int, delay_s: float) -> None:
    listener = socket.create_server(("127.0.0.1", port))
    targets: dict[socket.socket, socket.socket] = {}
    # Each item is a due time, a socket and its data. Empty data ends the connection.
    under_way: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        wait_s = max(0, under_way[0][0] - time.monotonic()) if under_way else None
        # epoll, and therefore asyncio, would round the wait up to a millisecond.
        readable, _, _ = select.select([listener, *targets], [], [], wait_s)
        for source in readable:
            if source is listener:
                targets |= _connect(listener.accept()[0], server_port)
                continue
            data = b""
            with suppress(OSError):
                data = source.recv(1 << 18)
            under_way.append((time.monotonic() + delay_s, targets[source], data))
            if not data:
                del targets[source]
        while under_way and under_way[0][0] <= time.monotonic():
            _, target, data = under_way.popleft()
            with suppress(OSError):
                if data:
                    target.sendall(data)
                else:
                    target.shutdown(socket.SHUT_RDWR)


def _connect(client: socket.socket, server_port: int) -> dict[socket.socket, socket.socket]:
    server = socket.create_connection(("127.0.0.1", server_port))
    for end in (client, server):
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return {client: server, server: client}


if __name__ == "__main__":
    serve(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]) / 2000)
