"""DNS look-ups that a caller can stop waiting for, and that never wait for the look-up of another name."""

import socket
import threading
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any

from batchq.core.util.clock import monotonic
from batchq.core.util.forks import PerProcess

#: If a look-up takes at least SLOW_S, and a caller of `resolve` has given up on it, its answer serves the next callers
#: for KEEP_S. No other answer is kept, because a name that has moved would lead to the old server.
SLOW_S, KEEP_S = 1.0, 10.0


class LookUp(Future[list[str]]):
    #: A caller of `resolve` has stopped waiting for it.
    is_late = False


#: By name, when a late answer expires, and its addresses.
_late_answers: dict[str, tuple[float, list[str]]] = {}
#: Callers share a running look-up, so a hung resolver costs one thread per name. Threads do not survive a fork.
_running: PerProcess[dict[str, LookUp]] = PerProcess(dict)


def _addresses(host: str) -> list[str]:
    try:
        found = [entry[4] for entry in socket.getaddrinfo(host, None, socket.AF_UNSPEC, socket.SOCK_STREAM)]
    except UnicodeError as error:
        raise OSError(f"invalid host name {host!r:.100} ({error})") from None
    return [_with_scope(address) for address in found]


def _with_scope(address: tuple[Any, ...]) -> str:
    """Return the host of a socket address, followed by its IPv6 scope id if it has one."""
    scope_id = address[3] if len(address) == 4 else 0
    return f"{address[0]}%{scope_id}" if scope_id else str(address[0])


def look_up(host: str) -> LookUp:
    """Resolve a name in a daemon thread, because `getaddrinfo` cannot be interrupted. The future may raise OSError."""
    running = _running.get()
    future = LookUp()
    # One caller must not be able to cancel it for the others.
    future.set_running_or_notify_cancel()
    if (earlier := running.setdefault(host, future)) is not future:
        return earlier
    began = monotonic()

    def run() -> None:
        try:
            try:
                addresses = _addresses(host)
                if future.is_late and monotonic() - began >= SLOW_S:
                    _late_answers[host] = monotonic() + KEEP_S, addresses
            finally:
                del running[host]
        except Exception as error:  # noqa: BLE001 - the callers raise it
            future.set_exception(error)
        else:
            future.set_result(addresses)

    try:
        threading.Thread(target=run, name="batchq-resolver", daemon=True).start()
    except RuntimeError:
        del running[host]
        raise
    return future


def resolve(host: str, timeout_s: float) -> list[str]:
    """Return the IP addresses of a host. Raises OSError, also on a timeout."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError, ValueError):
            socket.inet_pton(family, host)
            return [host]
    if host == "localhost":
        # This needs no name server. A thread makes later forks riskier, especially on macOS.
        return _addresses(host)
    expires_at, addresses = _late_answers.get(host, (0.0, []))
    if monotonic() < expires_at:
        return addresses
    future = look_up(host)
    if not wait([future], timeout_s).done:
        future.is_late = True
        raise OSError(f"the resolver returned no address of {host} within {timeout_s:.2g} s")
    return future.result()
