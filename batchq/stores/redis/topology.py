"""The slot map of a Redis Cluster, discovered by redis-py and shared by all links of a process."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from redis.cluster import ClusterNode, NodesManager
from redis.exceptions import RedisClusterException, RedisError

from batchq.stores.redis.connection import DEFAULTS
from batchq.stores.redis.connector import Connector
from batchq.stores.redis.link import Link
from batchq.stores.redis.replies import Unreached, raise_for_failure
from batchq.stores.redis.routing import ClusterLink
from batchq.stores.redis.url import Address, RedisUrl, format_address


class ClusterConnector(Connector):
    scheme = "redis+cluster"
    is_cluster = True

    def __init__(self, url: RedisUrl, *, socket_timeout_s: float) -> None:
        super().__init__(url, socket_timeout_s=socket_timeout_s)
        self._slots: dict[int, list[ClusterNode]] = {}
        self._primaries: list[Address] = []
        self._nodes: list[Address] = []
        self._names: dict[Address, str] = {}
        #: Makes the next call discover the slot map again.
        self.is_stale = True

    def link(self) -> Link:
        return ClusterLink(self)

    def node(self, address: Address) -> Connector:
        """Return a connector for one node."""
        url = replace(self.url, addresses=[address], options=self._options(address))
        return Connector(url, socket_timeout_s=self.socket_timeout_s)

    def owner(self, slot: int | None, deadline: float) -> Address:
        """Return the primary that serves a slot, or any primary for None. Raises Unreached."""
        if self.is_stale:
            self._discover(deadline)
        if slot is None:
            return self._healthy_first(self._primaries)[0]
        nodes = self._slots.get(slot)
        if not nodes:
            self.is_stale = True
            raise Unreached(f"redis cluster at {self.where}: no node has slot {slot}")
        return nodes[0].host, nodes[0].port

    def moved(self, slot: int, address: Address) -> None:
        self._slots[slot] = [ClusterNode(*address)]
        if address not in self._nodes:
            self.is_stale = True

    def note_failure(self, address: Address) -> None:
        super().note_failure(address)
        self.is_stale = True

    def _options(self, address: Address) -> dict[str, Any]:
        if self.url.tls:
            return {**self.url.options, "announced_name": self._names.get(address, "")}
        return self.url.options

    def _discover(self, deadline: float) -> None:
        # redis-py gets one node at a time: it has no overall deadline, and does not say which nodes failed.
        failure = Unreached(f"redis cluster at {self.where}: no answer in time", timed_out=True)
        for address, until in self._candidates([*self._primaries, *self.url.addresses, *self._nodes], deadline):
            try:
                manager = self._query(address, until)
            except Unreached as error:
                self.note_failure(address)
                failure = failure if failure.denied else error
                continue
            self._nodes = [(node.host, node.port) for node in manager.nodes_cache.values()]
            self._primaries = [(node.host, node.port) for node in manager.get_nodes_by_server_type("primary")]
            self._slots, self.is_stale = manager.slots_cache, False
            return
        raise failure

    def _query(self, address: Address, deadline: float) -> NodesManager:
        try:
            client = self._client(address, self._options(address), deadline)
            client.set_response_callback("CLUSTER SLOTS", lambda ranges, **_: self._read_names(ranges, address))
            try:
                return NodesManager([ClusterNode(*address, redis_connection=client)], from_url=True, **DEFAULTS)
            except RedisClusterException as wrapper:
                # redis-py reports every error reply, NOPERM included, as "Cluster mode is not enabled".
                cause: BaseException = wrapper
                while isinstance(cause, RedisClusterException):
                    cause = cause.__cause__ or cause.__context__ or RedisError(str(cause))
                raise cause from None
            finally:
                client.connection_pool.disconnect()
        except (RedisError, OSError) as error:
            raise_for_failure(error, format_address(address))
            raise

    def _read_names(self, ranges: list[Any], asked: Address) -> list[Any]:
        """Record the host names in a CLUSTER SLOTS reply, which redis-py discards, and fill in unknown endpoints."""
        if not ranges:
            raise Unreached(f"redis cluster at {format_address(asked)}: no slots are assigned")
        for _, _, *nodes in ranges:
            for node in nodes:
                node[0] = asked[0] if node[0] in (None, b"", b"?") else node[0].decode()
                metadata = dict(zip(node[3][::2], node[3][1::2], strict=True)) if len(node) > 3 else {}
                # ClusterNode replaces "localhost" with its IP address.
                self._names[ClusterNode(*node[:2]).host, node[1]] = metadata.get(b"hostname", b"").decode() or node[0]
        return ranges
