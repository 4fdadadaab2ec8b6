"""Authentication, and the checks against cross-site requests and DNS rebinding."""

from __future__ import annotations

import base64
import hmac
import ipaddress
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

from starlette.exceptions import HTTPException

from batchq.errors import ConfigError

HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}

_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9._-]+))(?::[0-9]+)?")
_PROXY_HEADERS = ("forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip")


def _address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def is_loopback(host: str) -> bool:
    address = _address(host)
    return address.is_loopback if address else host == "localhost"


def local_only(request: Any) -> bool:
    """An `auth` callback that admits direct connections from this machine. Do not use it behind a reverse proxy."""
    peer = request.META.get("REMOTE_ADDR") if hasattr(request, "META") else request.client and request.client.host
    if not is_loopback(peer or ""):
        return False
    return not any(name in request.headers for name in _PROXY_HEADERS)


def basic_auth(user: str, password: str) -> Callable[[Any], str]:
    """Return an `auth` callback for HTTP Basic authentication. Raises ConfigError."""
    if not user or not password or ":" in user:
        raise ConfigError("Basic authentication needs a user name without a colon, and a password.")
    expected = base64.b64encode(f"{user}:{password}".encode(errors="surrogateescape"))

    def authenticate(request: Any) -> str:
        scheme, _, given = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() == "basic" and hmac.compare_digest(given.encode(errors="replace"), expected):
            return user
        raise HTTPException(401, "Sign in to continue.", {"WWW-Authenticate": 'Basic realm="batchq", charset="UTF-8"'})

    return authenticate


def user_of(verdict: object) -> str:
    """Interpret the result of an `auth` callback. Other truthy values, such as an anonymous user, are refused."""
    if verdict is True:
        return "anonymous"
    if isinstance(verdict, str) and verdict:
        return verdict
    raise HTTPException(403, "You do not have access to this dashboard.")


def _host_name(text: str) -> str:
    """Return the host without its port, or "" if it is not valid."""
    match = _HOST.fullmatch(text.lower())
    return (match[1] or match[2]) if match else ""


def allowed_host(text: str) -> str:
    """Return the name to compare with `Host` headers. A port is ignored. Raises ConfigError for a URL."""
    if "/" in text:
        raise ConfigError(f"Invalid allowed host {text!r:.100}. Use only the name, such as jobs.example.com.")
    return _host_name(text) or text.lower()


def check_host(header: str, allowed: Collection[str]) -> None:
    """Refuse unknown host names. IP addresses are accepted, because DNS rebinding needs a name."""
    host = _host_name(header)
    if not host or not (host == "localhost" or host in allowed or "*" in allowed or _address(host)):
        raise HTTPException(400, f"The host {host!r} is not allowed. Add it with --allowed-host or allowed_hosts.")


def check_same_origin(headers: Mapping[str, str]) -> None:
    """Refuse an action unless the dashboard's own script sent it.

    A form cannot set the custom header. The origin is checked too, in case the host application allows CORS.
    """
    site, origin, host = headers.get("sec-fetch-site"), headers.get("origin"), headers["host"]
    same_origin = site == "same-origin" if site else origin in (f"http://{host}", f"https://{host}")
    if same_origin and "x-batchq-action" in headers:
        return
    message = "Actions are accepted only from the dashboard's own pages."
    if origin and not site and not same_origin:
        message += (
            f" This page is at {origin:.100}, but the request was addressed to {host:.100}. If a proxy is in between,"
            " make it pass on the Host header (in nginx: proxy_set_header Host $http_host) and allow that host."
        )
    raise HTTPException(403, message)
