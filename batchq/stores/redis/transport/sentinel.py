"""Finds the primary through Sentinel and notices planned failovers.

After SENTINEL FAILOVER the old primary accepts writes for about ten more seconds and then discards them. It gives its
clients no sign of that, so the sentinels are polled while connections are in use.
"""

from contextlib import suppress
from typing import Any, NamedTuple, cast

import redis
from redis.utils import str_if_bytes

from batchq.core.util.clock import monotonic
from batchq.core.util.forks import PerProcess
from batchq.stores.redis.transport.connection import Connection, TcpConnection
from batchq.stores.redis.transport.connector import DISCOVERY_TIMEOUT_S, Connector
from batchq.stores.redis.transport.replies import AttemptFailed, ErrorReply, text_of
from batchq.stores.redis.transport.url import Address, RedisUrl, format_address

POLL_INTERVAL_S = 0.25
#: The interval while no sentinel answers. Their timeouts would otherwise slow down calls to a healthy primary.
POLL_BACKOFF_S = 5.0
#: A sentinel pings every second, but by default reports a server as down only after 30 s.
_SILENT_MS = 3000

# Sentinel.discover_master reads SENTINEL MASTERS, which names the old primary until the failover has reconfigured all
# replicas. This command names the new one as soon as it is promoted. Its wrapper raises TypeError in redis-py 6.4.
_PRIMARY = "SENTINEL GET-MASTER-ADDR-BY-NAME"
# These are two names of one command, but an ACL allows each separately.
_REPLICAS = "SENTINEL REPLICAS"
_SLAVES = "SENTINEL SLAVES"


class Replicas(NamedTuple):
    #: How many the sentinels consider up.
    live: int
    #: How many of those answer, and are connected to their primary.
    replicating: int


class SentinelConnector(Connector):
    scheme = "redis+sentinel"
    # Idle workers check for a failover between two blocking commands.
    max_block_s = 0.75

    def __init__(self, url: RedisUrl, *, socket_timeout_s: float) -> None:
        super().__init__(url, socket_timeout_s=socket_timeout_s)
        self.where = f"{self.where}/{url.service}"
        self._primary: Address | None = None
        self._poll_at = 0.0
        self._failed_polls = 0
        self._replicas: Replicas | None = None
        self._replicas_command = _REPLICAS
        #: Idle clients by sentinel. A thread removes the one it uses, so no lock is needed.
        self._clients: PerProcess[dict[Address, Any]] = PerProcess(dict, _disconnect)

    def open(self, deadline: float) -> Connection:
        sentinel, primary = self._discover(deadline)
        try:
            connection = self._connect(primary, deadline)
            _check_role(connection)
        except redis.ConnectionError, redis.TimeoutError:
            # This sentinel may be cut off from the others and out of date.
            self.note_failure(sentinel)
            raise
        return connection

    def has_failed_over(self, connection: Connection, deadline: float) -> bool:
        now = monotonic()
        if now >= self._poll_at:
            self._poll_at = now + POLL_INTERVAL_S
            try:
                # The call itself keeps at least half of its time.
                self._discover(now + min(DISCOVERY_TIMEOUT_S, (deadline - now) / 2))
            except AttemptFailed as error:
                self._failed_polls += 1
                if error.timed_out and self._failed_polls >= len(self.url.addresses):
                    self._poll_at = monotonic() + POLL_BACKOFF_S
        return self._primary != _address(connection)

    def is_current(self, connection: Connection) -> bool:
        return monotonic() < self._poll_at and self._primary == _address(connection)

    def replicas(self, deadline: float) -> Replicas | None:
        """Count the replicas. Return None if no sentinel answers."""
        for sentinel, until in self._candidates(self.url.addresses, deadline):
            try:
                live = [one for one in self._list_replicas(sentinel, until) if not one["is_sdown"]]
            except redis.RedisError, OSError:
                self.note_failure(sentinel)
                continue
            found = Replicas(len(live), sum(map(_is_replicating, live)))
            if found != self._replicas:
                # A replica also leaves the list when it is promoted.
                self._replicas = found
                self._poll_at = 0.0
            return found
        return None

    def close(self) -> None:
        _disconnect(self._clients.get())

    def _list_replicas(self, sentinel: Address, deadline: float) -> Any:
        """Ask a sentinel for the replicas.

        If the sentinel refuses one name of the command, use the other from now on.
        """
        command = self._replicas_command
        try:
            return self._query(sentinel, deadline, command)
        except redis.ResponseError:
            other = _SLAVES if command == _REPLICAS else _REPLICAS
        replicas = self._query(sentinel, deadline, other)
        self._replicas_command = other
        return replicas

    def _discover(self, deadline: float) -> tuple[Address, Address]:
        """Return the first sentinel that names a primary, and that primary. Raises AttemptFailed."""
        reason, denial = "no time left", ""
        for sentinel, until in self._candidates(self.url.addresses, deadline):
            try:
                answer = self._query(sentinel, until, _PRIMARY)
            except (redis.RedisError, OSError) as error:
                reason = f"{format_address(sentinel)}: {text_of(error)}"
                if isinstance(error, redis.AuthenticationError) or getattr(error, "code", "") == "NOPERM":
                    denial = reason
            else:
                if answer:
                    self._primary = primary = str_if_bytes(answer[0]), int(answer[1])
                    self._poll_at, self._failed_polls = monotonic() + POLL_INTERVAL_S, 0
                    return sentinel, primary
                reason = f"{format_address(sentinel)} does not monitor {self.url.service}"
            self.note_failure(sentinel)
        if denial:
            raise AttemptFailed(
                f"sentinel at {denial}; check sentinel_username and sentinel_password in the url", denied=True
            )
        raise AttemptFailed(
            f"redis at {self.where}: no sentinel names a primary ({reason})", timed_out=monotonic() >= deadline
        )

    def _query(self, sentinel: Address, deadline: float, command: str) -> Any:
        clients = self._clients.get()
        idle = clients.pop(sentinel, None)
        client = idle or self._client(sentinel, self.url.sentinel_options, deadline)
        # redis-py parses the reply only under the older name.
        client.set_response_callback(_REPLICAS, client.response_callbacks[_SLAVES])
        client.connection.deadline = deadline
        try:
            answer = client.execute_command(command, self.url.service)
        except BaseException as error:
            client.connection.disconnect()
            if idle and isinstance(error, redis.ConnectionError):
                return self._query(sentinel, deadline, command)
            raise
        if clients.setdefault(sentinel, client) is not client:
            client.connection.disconnect()
        return answer


def _is_replicating(replica: dict[str, Any]) -> bool:
    return replica["master-link-status"] == "ok" and int(replica["last-ok-ping-reply"]) < _SILENT_MS


def _disconnect(clients: dict[Address, Any]) -> None:
    with suppress(KeyError):
        while True:
            clients.popitem()[1].connection.disconnect()


def _address(connection: Connection) -> Address:
    tcp = cast(TcpConnection, connection)
    return tcp.host, tcp.port


def _check_role(connection: Connection) -> None:
    """Disconnect and raise if the server is a replica. A user without the ROLE permission skips the check."""
    try:
        connection.send_command("ROLE")
        if connection.read_response()[0] != b"master":
            raise redis.ConnectionError(f"no primary yet: {format_address(_address(connection))} is a replica")
    except BaseException as error:
        if not (isinstance(error, ErrorReply) and error.code == "NOPERM"):
            connection.disconnect()
            raise
