"""DNS look-ups with a timeout, which `getaddrinfo` and redis-py lack."""

from __future__ import annotations

import os
import socket
import threading
from contextlib import suppress


class _Lookup:
    """Runs in a daemon thread, because `getaddrinfo` cannot be interrupted."""

    def __init__(self, host: str) -> None:
        self.done = threading.Event()
        self.addresses: list[str] = []
        self.error: OSError | None = None
        threading.Thread(target=self._run, args=(host,), name="batchq-resolver", daemon=True).start()

    def _run(self, host: str) -> None:
        try:
            for *_, address in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM):
                scope = f"%{address[3]}" if len(address) == 4 and address[3] else ""
                self.addresses.append(f"{address[0]}{scope}")
        except OSError as error:
            self.error = error
        except UnicodeError as error:
            self.error = OSError(f"invalid host name {host!r:.100} ({error})")
        finally:
            self.done.set()


#: Callers share a running look-up, so a hung resolver costs one thread per name. Threads do not survive a fork.
_lookups: dict[tuple[int, str], _Lookup] = {}


def resolve(host: str, timeout_s: float) -> list[str]:
    """Return the IP addresses of a host. Raises OSError, also on a timeout."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError, ValueError):
            socket.inet_pton(family, host)
            return [host]
    key = os.getpid(), host
    lookup = _lookups.get(key)
    if lookup is None or lookup.done.is_set():
        lookup = _lookups[key] = _Lookup(host)
    if not lookup.done.wait(timeout_s):
        raise OSError(f"the resolver returned no address of {host} within {timeout_s:.2g} s")
    if lookup.error is not None:
        raise lookup.error
    return lookup.addresses
