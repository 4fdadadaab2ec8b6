"""Opens listening sockets, and tells local clients from others."""

import ipaddress
import socket
from collections.abc import Iterable

from batchq.errors import ConfigError

_PROXY_HEADERS = ("forwarded", "via", "x-forwarded-", "x-real-ip")


def listen(host: str, port: int, label: str, *, backlog: int) -> socket.socket:
    """Return a listening socket. Raises ConfigError, which starts with `label`: the setting and its address."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, backlog=backlog)
    except OSError as error:
        # Remove the address that Python appends to the system's message.
        why = str(error.strerror).partition(" (while")[0]
        raise ConfigError(f"{label} is not available for listening ({why}); use another address or port") from None


def address_of(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def is_loopback(host: str) -> bool:
    address = address_of(host)
    return address.is_loopback if address else host == "localhost"


def is_direct(peer: str | None, http_version: str, header_names: Iterable[str]) -> bool:
    """Whether a request comes from this machine, and shows no sign of a proxy.

    With a bare `proxy_pass`, nginx adds no header. Before 1.29.7, it uses HTTP/1.0, unlike ordinary clients.
    """
    has_proxy_header = any(name.lower().startswith(_PROXY_HEADERS) for name in header_names)
    return is_loopback(peer or "") and not has_proxy_header and not http_version.endswith("1.0")
