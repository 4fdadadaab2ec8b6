"""Reads the lists of Celery's Redis broker, and takes messages from them without losing any.

One script moves a few messages from a list to its held list, where Celery's workers do not look, and numbers them in an
idempotency stream. Another removes them once they are stored. Any pool can continue with held messages, and their keys
make the store ignore those that it has. A lock only saves the other pools that work.

The stream and its numbers come from the process that took the messages. A broker that loses its latest writes therefore
cannot give a used key to another message.
"""

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from celery import Celery
from kombu import Connection, Producer

from batchq.celery.settings import FORWARD_OPTION, broker_urls
from batchq.core.settings.config import masked
from batchq.errors import ConfigError
from batchq.job import IdempotencyKey, random_name

#: The most messages that are held for one list, and the size after which no more are added.
MAX_HELD, MAX_HELD_BYTES = 100, 1 << 20
#: How long other pools leave held messages to the pool that is working on them.
LOCK_MS = 2_000
#: How long the broker remembers that a host has replied to a command.
REPLIED_S = 60
#: The search for queue names ends after this many steps of a thousand keys.
MAX_SCAN_STEPS = 1_000
#: Transport options that describe the lists or how to reach them.
LIST_OPTIONS = (
    *("sep", "priority_steps", "visibility_timeout", "master_name", "sentinel_kwargs"),
    *("unacked_key", "unacked_index_key", "unacked_mutex_key"),
)
_SCHEMES = ("redis", "rediss", "redis+socket", "sentinel")

_TAKE = """
local list, held, state, lock = unpack(KEYS)
local stream, first, count, bytes, lock_ms = ARGV[1], ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[4]), ARGV[5]
if redis.call('LLEN', held) == 0 then
  count = math.min(count, redis.call('LLEN', list))
  if count <= 0 then return false end
  -- A full server allows a script's other writes after a deletion.
  redis.call('DEL', state)
  for _ = 1, count do
    bytes = bytes - #redis.call('RPOPLPUSH', list, held)
    if bytes <= 0 then break end
  end
elseif (redis.call('GET', lock) or stream) ~= stream then
  return false
end
redis.call('DEL', lock)
redis.call('SET', lock, stream, 'PX', lock_ms)
if redis.call('EXISTS', state) == 0 then redis.call('HSET', state, 'stream', stream, 'next', first) end
return {redis.call('HGET', state, 'stream'), redis.call('HGET', state, 'next'), redis.call('LRANGE', held, 0, -1)}
"""

_REMOVE = """
local held, state, lock, invalid = unpack(KEYS)
local stream, last, keeps_last = ARGV[1], tonumber(ARGV[2]), ARGV[3] == '1'
if redis.call('HGET', state, 'stream') ~= stream then return end
for number = tonumber(redis.call('HGET', state, 'next')), last do
  if keeps_last and number == last then redis.call('RPOPLPUSH', held, invalid) else redis.call('RPOP', held) end
  redis.call('HINCRBY', state, 'next', 1)
end
if redis.call('EXISTS', held) == 0 then redis.call('DEL', state, lock) end
"""


class ListKeys(NamedTuple):
    """The keys for one priority of a queue."""

    messages: str
    held: str
    state: str
    lock: str
    #: The messages of the whole queue that cannot become jobs.
    invalid: str


class Backlog(NamedTuple):
    waiting: int
    invalid: int
    #: The lists that have messages, highest priority first.
    lists: list[ListKeys]


@dataclass
class _Stream:
    name: str = field(default_factory=lambda: f"celery-{random_name(16)}{random_name(16)}")
    next: int = 1


def lists_url(celery: Celery) -> str | None:
    """Return the URL of the app's Redis broker, or None. Raises ConfigError if forwarding is on and there is none."""
    option = celery.conf.broker_transport_options.get(FORWARD_OPTION)
    if not isinstance(option, bool | str | None):
        raise ConfigError(f"{FORWARD_OPTION}: expected True, False or a URL, found {option!r:.100}.")
    urls = option.split(";") if option and isinstance(option, str) else broker_urls(celery)
    scheme = urls[0].partition("://")[0] if urls else ""
    if scheme in _SCHEMES and (len(urls) == 1 or scheme == "sentinel"):
        return ";".join(urls)
    if option:
        found = masked(urls[0]) if urls else "no broker_url"
        raise ConfigError(
            f"{FORWARD_OPTION} needs one Redis server or Sentinel, but found {found:.200}. Set it to the URL of the "
            "Redis broker that has Celery's messages, or remove it."
        )
    return None


def connection_to(celery: Celery, url: str, **options: Any) -> Connection:
    """Return an unopened connection with kombu's own transport, so that Celery's settings keep their meaning."""
    return celery.connection_for_write(url, transport=url.partition("://")[0], transport_options=options)


class Lists:
    """A connection to the broker. The constructor and all methods raise the errors of redis-py."""

    def __init__(self, celery: Celery, url: str, timeout_s: float) -> None:
        transport = connection_to(celery, url, socket_timeout=timeout_s, socket_connect_timeout=timeout_s).transport
        self._channel = transport.create_channel(transport)
        self._prefix: str = self._channel.global_keyprefix
        with self._channel.conn_or_acquire() as client:
            # kombu adds the prefix only to the commands that it uses itself.
            client.global_keyprefix = ""
            self._redis = client
        self._streams: dict[str, _Stream] = {}
        self._subscription: Any = None

    def close(self) -> None:
        with suppress(Exception):
            self._channel.close()

    @property
    def visibility_timeout_s(self) -> float:
        return float(self._channel.visibility_timeout)

    def keys(self, queue: str) -> list[ListKeys]:
        prefix, channel = self._prefix, self._channel
        names = [f"{queue}{channel.sep}{step}" if step else queue for step in channel.priority_steps]
        return [
            ListKeys(
                prefix + name,
                held=f"{prefix}batchq.held:{name}",
                state=f"{prefix}batchq.state:{name}",
                lock=f"{prefix}batchq.lock:{name}",
                invalid=f"{prefix}batchq.invalid:{queue}",
            )
            for name in names
        ]

    def backlogs(self, queues: Collection[str]) -> dict[str, Backlog]:
        """Return the queues that have messages, in one round trip."""
        lists = {queue: self.keys(queue) for queue in queues}
        all_keys = (one for each in lists.values() for one in each)
        names = list({name for one in all_keys for name in (one.messages, one.held, one.invalid)})
        sizes = self._sizes(names)
        found = {}
        for queue, each in lists.items():
            waiting = {one: count for one in each if (count := sizes[one.messages] + sizes[one.held])}
            if waiting or sizes[each[0].invalid]:
                found[queue] = Backlog(sum(waiting.values()), sizes[each[0].invalid], list(waiting))
        return found

    def _sizes(self, names: list[str]) -> dict[str, int]:
        """Return the length of each list, in one round trip."""
        pipeline = self._redis.pipeline(transaction=False)
        for name in names:
            pipeline.llen(name)
        sizes: dict[str, int] = {}
        for name, reply in zip(names, pipeline.execute(raise_on_error=False), strict=True):
            # A queue may have the name of an unrelated key.
            if isinstance(reply, Exception) and "WRONGTYPE" not in str(reply):
                raise reply
            sizes[name] = reply if isinstance(reply, int) else 0
        return sizes

    def has_exchange(self, name: str) -> bool:
        """Return whether a queue is bound to this exchange. Celery names an automatic queue's exchange after it."""
        return bool(self._redis.exists(self._prefix + self._channel.keyprefix_queue % name))

    def bound_queues(self) -> set[str]:
        """Search for the possible names of the queues that are bound to an exchange."""
        start = self._prefix + self._channel.keyprefix_queue % ""
        pattern = "".join(f"\\{character}" if character in "*?[]\\" else character for character in start) + "*"
        cursor, names = 0, set[str]()
        for _ in range(MAX_SCAN_STEPS):
            cursor, keys = self._redis.scan(cursor, match=pattern, count=1000)
            for binding in (binding for key in keys for binding in self._redis.smembers(key.decode(errors="replace"))):
                # The routing key, its pattern and the queue, each of which may contain a custom separator.
                parts = binding.decode(errors="replace").split(self._channel.sep)
                names.update(self._channel.sep.join(parts[n:]) for n in range(2, len(parts)))
            if not cursor:
                break
        return names

    def take(self, keys: ListKeys, count: int) -> list[tuple[IdempotencyKey, bytes]]:
        """Return the held messages, oldest first, after taking up to `count` if there are none.

        The result is empty while another pool is working on them.
        """
        stream = self._streams.setdefault(keys.messages, _Stream())
        first, stream.next = stream.next, stream.next + MAX_HELD
        arguments = (stream.name, first, min(count, MAX_HELD), MAX_HELD_BYTES, LOCK_MS)
        if not (reply := self._redis.eval(_TAKE, 4, keys.messages, keys.held, keys.state, keys.lock, *arguments)):
            return []
        name, number, entries = reply
        return [(IdempotencyKey(name.decode(), n), entry) for n, entry in enumerate(reversed(entries), int(number))]

    def remove(self, keys: ListKeys, last: IdempotencyKey, *, is_invalid: bool = False) -> None:
        """Remove the held messages up to `last`. If that one is invalid, it is kept in another list."""
        self._redis.eval(_REMOVE, 4, keys.held, keys.state, keys.lock, keys.invalid, *last, int(is_invalid))

    def count_reserved(self) -> int:
        """Return the number of messages, of any queue, that Celery's workers have taken and not acknowledged."""
        return int(self._redis.hlen(self._prefix + self._channel.unacked_key))

    def restore_reserved(self) -> bool:
        """Return some overdue reserved messages to their lists, as a Celery worker does. Return whether any were."""
        if not self._channel.ack_emulation or not (before := self.count_reserved()):
            return False
        self._channel.qos.restore_visible(num=MAX_HELD, interval=1)
        return self.count_reserved() < before

    def broadcasts(self, exchange: str) -> Iterator[bytes]:
        """Yield the messages that have been published to a fanout exchange since the previous call."""
        if self._subscription is None:
            subscription = self._redis.pubsub()
            subscription.subscribe(self._prefix + self._channel._get_publish_topic(exchange, ""))
            self._subscription = subscription
        while (message := self._subscription.get_message()) is not None:
            if message["type"] == "message":
                yield message["data"]

    def reply(self, command: dict[str, Any], node: str, reply: object, serializer: str | None) -> None:
        """Answer a remote control command, unless another pool on this host has done so."""
        ticket, address = command["ticket"], command["reply_to"]
        if self._redis.set(f"{self._prefix}batchq.replied:{ticket}:{node}", 1, nx=True, ex=REPLIED_S):
            options = {"exchange": address["exchange"], "headers": {"ticket": ticket}, "serializer": serializer}
            Producer(self._channel).publish(reply, address["routing_key"], **options)
