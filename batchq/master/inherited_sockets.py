"""The connections that a worker inherits. It never uses one, because it could read another process's reply."""

import gc
import os
import socket
import stat
import sys
from collections.abc import Collection
from contextlib import suppress
from urllib.parse import urlsplit

from batchq.integrations import exits
from batchq.system.heap import instances_of, with_subclasses
from batchq.system.threads import of_package

#: These packages replace a connection that was closed while it was idle. requests and boto3 use urllib3, and httpx uses
#: httpcore. The last is the debugger of PyCharm and VS Code, which connects again after a fork.
_RECONNECTING = ("batchq.", "redis.", "valkey.", "urllib3.", "httpcore", "_pydevd_bundle.")

#: The descriptor and the inode of each socket that was open before the latest fork.
_before_fork: set[tuple[int, int]] = set()


def given_by_parent() -> set[int]:
    """Return the descriptors of the connections that this process was started with. Call before importing the app."""
    return set(filter(os.get_inheritable, _peers()))


def obstacles(given: Collection[int]) -> list[str]:
    """Name the connections whose owners may not work without them. Call before the master connects."""
    unusable = _unusable(given)
    owners = _modules_of_owners(unusable) if unusable else {}
    return sorted({f"a connection to {peer}{of_package(owners.get(fd, ()))}" for fd, peer in unusable.items()})


def unusable_peers() -> list[str]:
    """Like `obstacles`, in a program that goes on using its connections."""
    return sorted(set(_unusable(given_by_parent()).values()))


def _unusable(given: Collection[int]) -> dict[int, str]:
    if not _peers().keys() - given:
        return {}
    # This closes the connections that nothing refers to any more.
    gc.collect()
    reconnecting = {one.fileno() for one in _socket_objects() if _reconnects(one)}
    harmless = {*given, *reconnecting, *_of_log_handlers()}
    unusable = {}
    for fd, peer in _peers().items():
        # Workers reset the connections of a Manager's proxies.
        is_manager = "/pymp-" in peer
        if not (fd in harmless or is_manager or _is_ddtrace_agent(peer)):
            unusable[fd] = peer
    return unusable


def _is_ddtrace_agent(peer: str) -> bool:
    """ddtrace connects from native code, and does so again after a fork."""
    tracer = getattr(sys.modules.get("ddtrace"), "tracer", None)
    if not (url := getattr(tracer, "agent_trace_url", None)):
        return False
    agent = urlsplit(url)
    return peer == agent.path or peer.endswith(f":{agent.port}")


def _modules_of_owners(descriptors: Collection[int]) -> dict[int, list[str]]:
    """A driver in native code has no socket object, but its connection has a `fileno` method.

    Calling those methods could connect a lazy client, so this is only for a process that is about to exit.
    """
    owners = {one.fileno(): _modules_of_holders(one) for one in _socket_objects() if one.fileno() in descriptors}
    classes = set(map(type, gc.get_objects()))
    from_packages = (kind for kind in classes if of_package([kind.__module__]))
    drivers = [kind for kind in from_packages if _has_fileno(kind)]
    for one in instances_of(*drivers):
        with suppress(Exception):
            owners.setdefault(one.fileno(), []).append(type(one).__module__)
    return owners


def _has_fileno(kind: type) -> bool:
    return any("fileno" in vars(base) for base in kind.__mro__)


def _socket_objects() -> list[socket.socket]:
    return instances_of(*with_subclasses(socket.socket))


def before_fork() -> None:
    global _before_fork
    _before_fork = _sockets()


def disconnect(*, keeps_new: bool = False) -> None:
    """Replace each connection with one that the other side has closed. A library then reconnects or raises.

    `keeps_new` spares those that were opened since `before_fork`, as a library's fork hook does in the child.
    """
    new = {fd for fd, _ in _sockets() - _before_fork} if keeps_new else set()
    closed, other_side = socket.socketpair()
    other_side.close()
    with closed:
        closed.setblocking(False)
        for fd in _peers().keys() - new - _of_log_handlers():
            os.dup2(closed.fileno(), fd, inheritable=False)


def _reconnects(connection: socket.socket) -> bool:
    return any(module.startswith(_RECONNECTING) for module in _modules_of_holders(connection))


def _modules_of_holders(connection: socket.socket) -> list[str]:
    holders = gc.get_referrers(connection)
    holders += gc.get_referrers(*(holder for holder in holders if type(holder) is dict))
    return [str(base.__module__) for holder in holders for base in type(holder).__mro__]


def _of_log_handlers() -> set[int]:
    """The standard handlers only write whole records, so processes can share their connections unless they use TLS."""
    if (module := sys.modules.get("logging.handlers")) is None:
        return set()
    handlers = [one for one in exits.log_handlers() if isinstance(one, module.SocketHandler | module.SysLogHandler)]
    values = (value for handler in handlers for value in vars(handler).values())
    return {value.fileno() for value in values if type(value) is socket.socket}


def _sockets() -> set[tuple[int, int]]:
    """Return the descriptor and the inode of each of this process's sockets, apart from the standard streams."""
    found = set()
    with suppress(OSError):
        for fd in map(int, os.listdir("/dev/fd")):
            with suppress(OSError):
                if fd > 2 and stat.S_ISSOCK((status := os.fstat(fd)).st_mode):
                    found.add((fd, status.st_ino))
    return found


def _peers() -> dict[int, str]:
    """Return the remote address of each of this process's stream sockets, by descriptor."""
    # With a default timeout, wrapping a descriptor would make it non-blocking.
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    try:
        return {fd: peer for fd, _ in _sockets() if (peer := _peer(fd))}
    finally:
        socket.setdefaulttimeout(timeout)


def _peer(fd: int) -> str | None:
    with suppress(OSError):
        if not _is_output(fd):
            with socket.socket(fileno=os.dup(fd)) as copy:
                if copy.type == socket.SOCK_STREAM and (peer := copy.getpeername()):
                    return f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else os.fsdecode(peer)
    return None


def _is_output(fd: int) -> bool:
    """Under systemd, the standard streams and their copies are connections."""
    for stream in (1, 2):
        with suppress(OSError):
            if os.path.sameopenfile(fd, stream):
                return True
    return False
