"""Sends each command of a pipeline to the cluster node that serves its key.

redis-py's cluster pipeline cannot send now and read later, which pipelined claims and blocking waits need.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, Self

from redis.crc import key_slot

from batchq.core.util.clock import monotonic
from batchq.stores.redis.transport.connection import Connection
from batchq.stores.redis.transport.link import ConnectionSource, Link
from batchq.stores.redis.transport.replies import AttemptFailed, Command, ErrorReply, Reply
from batchq.stores.redis.transport.url import Address, format_address

MAX_REDIRECTS = 5
_REDIRECTS = ("MOVED", "ASK")
_KEYLESS = frozenset(("PING", "TIME", "INFO", "CONFIG", "SCRIPT", "CLUSTER", "WAIT", "WAITAOF"))


class SlotMap(ConnectionSource, Protocol):
    """The part of a `ClusterConnector` that routing uses."""

    is_cluster: bool

    def node(self, address: Address) -> ConnectionSource: ...
    def owner(self, slot: int | None, caller: Link) -> Address: ...
    def healthy_owner(self, slot: int) -> Address | None: ...
    def moved(self, slot: int, address: Address) -> None: ...
    def why_down(self, address: Address) -> str: ...
    def note_failure(self, address: Address) -> None: ...
    def note_error(self, address: Address, error: AttemptFailed, took_s: float) -> None: ...
    def note_success(self, address: Address) -> None: ...


class _Route(NamedTuple):
    position: int
    slot: int | None
    node: Address
    #: The node was named by an ASK redirect, so ASKING must precede the command.
    asking: bool = False


class ClusterLink(Link):
    """Holds one link per node, each opened on first use. It is a plain link until the first redirect."""

    def __init__(self, cluster: SlotMap) -> None:
        super().__init__(cluster)
        self._cluster = cluster
        self._links: dict[Address, Link] = {}
        self._last_node: dict[int | None, Address] = {}
        #: The route of the commands whose replies `receive` reads, unless they went to a plain server.
        self._pending: _Route | None = None

    @property
    def is_open(self) -> bool:
        return self._connection is not None or any(link.is_open for link in self._links.values())

    def parts(self) -> list[Link]:
        if not self._links:
            return super().parts()
        return [link for link in self._links.values() if link.is_open]

    def written_to(self, key: str) -> Link:
        if not self._links:
            return self
        node = self._last_node.get(key_slot(key.encode()))
        if node is None:
            raise AttemptFailed(f"redis at {self.where}: the server turned out to be a cluster", sent=True)
        link = self._links[node]
        link.until = self.until
        return link

    def take_connection_of(self, other: Self) -> None:
        super().take_connection_of(other)
        other._links, self._links = {}, other._links

    def ready_connection(self, slot: int) -> Connection | None:
        if not self._cluster.is_cluster:
            return self._connection
        node = self._cluster.healthy_owner(slot)
        if node is None or node not in self._links:
            return None
        self._pending = _Route(0, slot, node)
        return self._links[node].ready_connection(slot)

    def ask(self, commands: Sequence[Command]) -> list[Reply]:
        replies = self._ask_cluster(commands) if self._cluster.is_cluster else self._ask_server(commands)
        if self.served is not None:
            self.served.update(map(_slot, commands))
        return replies

    def _ask_server(self, commands: Sequence[Command]) -> list[Reply]:
        replies = super().ask(commands)
        if ErrorReply not in map(type, replies):
            return replies
        errors = [position for position, reply in enumerate(replies) if type(reply) is ErrorReply]
        for position in errors:
            if replies[position].code == "TRYAGAIN":
                _tag(replies[position], _slot(commands[position]), self.where)
        if redirected := [position for position in errors if replies[position].code in _REDIRECTS]:
            self._cluster.is_cluster = True
            try:
                routed = self._ask_cluster([commands[position] for position in redirected])
            except AttemptFailed as error:
                error.sent |= len(redirected) < len(commands)
                raise
            for position, reply in zip(redirected, routed, strict=True):
                replies[position] = reply
        return replies

    def send(self, *commands: Command) -> None:
        """Send commands whose keys are all in one slot."""
        if not self._cluster.is_cluster:
            super().send(*commands)
            return
        route = self._pending = self._routes(commands)[0]
        self._last_node[route.slot] = route.node
        self._on_node(route, lambda link: link.send(*commands))

    def receive(self, read: Callable[[Connection], Reply] | None = None) -> Reply:
        route = self._pending
        try:
            if route is None:
                reply = super().receive(read)
            else:
                reply = self._on_node(route, lambda link: link.receive(read), is_reply=True)
        except ErrorReply as error:
            if route is not None:
                self._redirect(error, route)
            elif error.code in _REDIRECTS:
                self._cluster.is_cluster = True
            raise
        if route is not None:
            self._cluster.note_success(route.node)
        return reply

    def fileno(self) -> int:
        return super().fileno() if self._pending is None else self._links[self._pending.node].fileno()

    def close(self) -> None:
        super().close()
        for link in self._links.values():
            link.close()

    def _ask_cluster(self, commands: Sequence[Command]) -> list[Reply]:
        try:
            return self._ask_owners(commands)
        except AttemptFailed as error:
            has_key = any(command[0] not in _KEYLESS for command in commands)
            if has_key or not error.part or monotonic() >= self.until:
                raise
            first_error = error
        # Any primary can answer these, and the one that has failed is now the last choice.
        try:
            return self._ask_owners(commands)
        except AttemptFailed as error:
            if error.skipped:
                raise first_error from first_error.__cause__
            raise

    def _ask_owners(self, commands: Sequence[Command]) -> list[Reply]:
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
            _, slot, node, _ = routes[0]
            self._cluster.note_failure(node)
            text = f"redis cluster at {self.where}: a call was redirected {MAX_REDIRECTS} times"
            raise AttemptFailed(text, refused=True).only(f"slot {slot}", slot)
        except AttemptFailed as error:
            error.sent |= bool(replies)
            raise

    def _routes(self, commands: Sequence[Command]) -> list[_Route]:
        """Route by key. A command without a key follows the first that has one; SCRIPT follows all of them."""
        # The connection that was used before the first redirect.
        super().close()
        slots = [_slot(command) for command in commands]
        first = next((slot for slot in slots if slot is not None), None)
        return [
            _Route(position, slot, self._cluster.owner(first if slot is None else slot, self))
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
        answers = iter(self._on_node(routes[0], lambda link: link.ask(pipeline)))
        self._cluster.note_success(node)
        replies.update(zip(loads, answers, strict=False))
        redirected = []
        for route in routes:
            if route.asking:
                next(answers)
            reply = next(answers)
            if isinstance(reply, ErrorReply) and (target := self._redirect(reply, route)):
                redirected.append(route._replace(node=target, asking=reply.code == "ASK"))
            else:
                replies[route.position] = reply
                self._last_node[route.slot] = node
        return redirected

    def _redirect(self, error: ErrorReply, route: _Route) -> Address | None:
        """Update the slot map from an error reply. Return the target if it is a redirect."""
        _tag(error, route.slot, format_address(route.node))
        if error.code == "CLUSTERDOWN":
            self._cluster.note_failure(route.node)
        if error.code not in _REDIRECTS:
            return None
        _, slot, endpoint = str(error).split()
        host, _, port = endpoint.rpartition(":")
        target = route.node[0] if host in ("", "?") else host.strip("[]"), int(port)
        if error.code == "MOVED":
            self._cluster.moved(int(slot), target)
        return target

    def _on_node[T](self, route: _Route, action: Callable[[Link], T], *, is_reply: bool = False) -> T:
        node = route.node
        if not is_reply and (reason := self._cluster.why_down(node)):
            raise AttemptFailed(reason, skipped=True).only(f"node {format_address(node)}", route.slot)
        link = self._links.get(node)
        if link is None or not link.is_open:
            link = self._links[node] = Link(self._cluster.node(node))
        link.on_progress = self.on_progress
        link.until, began = self.until, monotonic()
        try:
            return action(link)
        except AttemptFailed as error:
            if not error.is_client_limit:
                self._cluster.note_error(node, error, monotonic() - began)
            error.only(f"node {format_address(node)}", route.slot)
            raise
        finally:
            # Time spent in a credential provider or a slow transfer extends the deadline.
            self.until = link.until


def _tag(error: ErrorReply, slot: int | None, node: str) -> None:
    error.part, error.slot = f"slot {slot}" if error.code in ("TRYAGAIN", *_REDIRECTS) else f"node {node}", slot


def _slot(command: Command) -> int | None:
    if command[0] in _KEYLESS:
        return None
    key = command[3] if command[0] == "EVALSHA" else command[1]
    return key_slot(key if isinstance(key, bytes) else str(key).encode())
