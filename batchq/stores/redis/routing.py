"""Sends each command of a pipeline to the cluster node that serves its key.

redis-py's cluster pipeline cannot send now and read later, which pipelined claims and blocking waits need.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, TypeVar

from redis.crc import key_slot
from redis.exceptions import AskError

from batchq.stores.redis.link import ConnectionSource, Link
from batchq.stores.redis.replies import Command, ErrorReply, Reply, Unreached
from batchq.stores.redis.url import Address

MAX_REDIRECTS = 5
_KEYLESS = frozenset(("PING", "TIME", "INFO", "CONFIG", "SCRIPT", "CLUSTER", "WAIT", "WAITAOF"))

_T = TypeVar("_T")


class SlotMap(ConnectionSource, Protocol):
    """The part of a `ClusterConnector` that routing uses."""

    is_stale: bool

    def node(self, address: Address) -> ConnectionSource: ...
    def owner(self, slot: int | None, deadline: float) -> Address: ...
    def moved(self, slot: int, address: Address) -> None: ...
    def note_failure(self, address: Address) -> None: ...


class _Route(NamedTuple):
    position: int
    slot: int | None
    node: Address
    #: The node was named by an ASK redirect, so ASKING must precede the command.
    asking: bool = False


class ClusterLink(Link):
    """Holds one link per node, each opened on first use."""

    def __init__(self, cluster: SlotMap) -> None:
        super().__init__(cluster)
        self._cluster = cluster
        self._links: dict[Address, Link] = {}
        self._last_node: dict[int | None, Address] = {}
        #: The node that owes the replies to `send`.
        self._pending: Address = ("", 0)

    @property
    def is_open(self) -> bool:
        return any(link.is_open for link in self._links.values())

    def parts(self) -> list[Link]:
        return [link for link in self._links.values() if link.is_open]

    def written_to(self, key: str) -> Link:
        link = self._links[self._last_node[key_slot(key.encode())]]
        link.until = self.until
        return link

    def ask(self, commands: Sequence[Command]) -> list[Reply]:
        replies: dict[int, Reply] = {}
        routes = self._routes(commands)
        try:
            for _ in range(MAX_REDIRECTS):
                redirected = []
                for node in dict.fromkeys(route.node for route in routes):
                    redirected += self._ask_node(commands, [route for route in routes if route.node == node], replies)
                if not redirected:
                    return [replies[position] for position in range(len(commands))]
                routes = sorted(redirected)
            self._cluster.is_stale = True
            raise Unreached(f"redis cluster at {self.where}: a call was redirected {MAX_REDIRECTS} times", refused=True)
        except Unreached as error:
            error.sent |= bool(replies)
            raise

    def send(self, *commands: Command) -> None:
        """Send commands whose keys are all in one slot."""
        route = self._routes(commands)[0]
        self._pending = self._last_node[route.slot] = route.node
        self._on_node(route.node, lambda link: link.send(*commands))

    def receive(self) -> Reply:
        try:
            return self._on_node(self._pending, Link.receive)
        except ErrorReply as error:
            self._redirect(error, self._pending)
            raise

    def fileno(self) -> int:
        return self._links[self._pending].fileno()

    def close(self) -> None:
        for link in self._links.values():
            link.close()

    def _routes(self, commands: Sequence[Command]) -> list[_Route]:
        """Route by key. A command without a key follows the first that has one; SCRIPT follows all of them."""
        slots = [_slot(command) for command in commands]
        first = next((slot for slot in slots if slot is not None), None)
        return [
            _Route(position, slot, self._cluster.owner(first if slot is None else slot, self.until))
            for position, slot in enumerate(slots)
            if commands[position][0] != "SCRIPT" or first is None
        ]

    def _ask_node(self, commands: Sequence[Command], routes: list[_Route], replies: dict[int, Reply]) -> list[_Route]:
        """Run one node's commands and fill in `replies`. Return new routes for those that it redirected."""
        node, routed = routes[0].node, {route.position for route in routes}
        loads = [i for i, command in enumerate(commands) if command[0] == "SCRIPT" and i not in routed]
        pipeline = [commands[position] for position in loads]
        for route in routes:
            if route.asking:
                pipeline.append(("ASKING",))
            pipeline.append(commands[route.position])
        answers = iter(self._on_node(node, lambda link: link.ask(pipeline)))
        replies.update(zip(loads, answers, strict=False))
        redirected = []
        for route in routes:
            if route.asking:
                next(answers)
            reply = next(answers)
            if isinstance(reply, ErrorReply) and (target := self._redirect(reply, node)):
                redirected.append(route._replace(node=target, asking=reply.code == "ASK"))
            else:
                replies[route.position] = reply
                self._last_node[route.slot] = node
        return redirected

    def _redirect(self, error: ErrorReply, node: Address) -> Address | None:
        """Update the slot map from an error reply. Return the target if it is a redirect."""
        if error.code == "CLUSTERDOWN":
            self._cluster.note_failure(node)
        if error.code not in ("MOVED", "ASK"):
            return None
        redirect = AskError(str(error).partition(" ")[2])
        target = redirect.host or node[0], redirect.port
        if error.code == "MOVED":
            self._cluster.moved(redirect.slot_id, target)
        return target

    def _on_node(self, node: Address, action: Callable[[Link], _T]) -> _T:
        link = self._links.get(node)
        if link is None or not link.is_open:
            link = self._links[node] = Link(self._cluster.node(node))
        link.until = self.until
        try:
            return action(link)
        except Unreached:
            self._cluster.note_failure(node)
            raise


def _slot(command: Command) -> int | None:
    if command[0] in _KEYLESS:
        return None
    key = command[3] if command[0] == "EVALSHA" else command[1]
    return key_slot(key if isinstance(key, bytes) else str(key).encode())
