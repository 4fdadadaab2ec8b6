"""Opens listening sockets."""

from __future__ import annotations

import socket

from batchq.errors import ConfigError


def listen(host: str, port: int, label: str, *, backlog: int) -> socket.socket:
    """Return a listening socket. Raises ConfigError, which starts with `label`: the setting and its address."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, backlog=backlog)
    except OSError as error:
        # Remove the address that Python appends to the system's message.
        why = str(error.strerror).partition(" (while")[0]
        raise ConfigError(f"{label} is not available for listening ({why}); use another address or port") from None
