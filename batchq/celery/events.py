"""Carries Celery's events on a Redis server, in the form of kombu's Redis transport, where monitors expect them."""

import os
from collections.abc import Callable
from typing import Any

from celery.backends.redis import RedisBackend
from celery.events import Event
from celery.utils.time import utcoffset
from kombu import Connection, Exchange, Producer, Queue
from kombu.exceptions import OperationalError

from batchq.celery.lists import connection_to, lists_url
from batchq.celery.revocations import Reader
from batchq.celery.sender import Sender
from batchq.core.util.clock import monotonic
from batchq.core.util.forks import PerProcess
from batchq.errors import ConfigError
from batchq.log import ModuleLogger

logger = ModuleLogger(__name__)

#: How long an event waits for the server, and how long events are then dropped.
TIMEOUT_S, PAUSE_S = 2.0, 10.0
NO_SERVER = "Celery's events need a Redis server. Name one in broker_url, or use a redis:// store."


def events_url(sender: Sender) -> str | None:
    """Return the URL of Celery's Redis broker, or else that of the store if kombu can use it."""
    store_url = sender.app.producer.peek_settings().store_url
    return lists_url(sender.celery) or (store_url.partition("?")[0] if store_url.startswith("redis://") else None)


class Bus:
    """Publishes and receives events. An event that cannot be published is dropped, so that it fails no task."""

    def __init__(self, sender: Sender) -> None:
        self._celery = sender.celery
        self.url = events_url(sender)
        self._exchange = Exchange(self._celery.conf.event_exchange, "fanout")
        self._producer = PerProcess(self._new_producer)
        self._paused_until = 0.0
        #: The connection on which events arrive, after `consume`.
        self.receiver: Connection | None = None

    def _new_producer(self) -> Producer:
        assert self.url is not None
        connection = connection_to(self._celery, self.url, socket_timeout=TIMEOUT_S, socket_connect_timeout=TIMEOUT_S)
        # Unlike the connection's default channel, this one does not retry.
        return Producer(connection.transport.create_channel(connection.transport), self._exchange)

    def publish(self, body: object, routing_key: str, **options: Any) -> None:
        if self.url is None or monotonic() < self._paused_until:
            return
        try:
            self._producer.get().publish(body, routing_key, **options)
        except (RedisBackend.redis.RedisError, OperationalError, OSError) as error:
            self._paused_until = monotonic() + PAUSE_S
            logger.warning("Celery's events are dropped for %g s: %s", PAUSE_S, error)

    def consume(self, queue: str, routing_key: str, callback: Callable[[Any], object]) -> None:
        if self.url is None:
            raise ConfigError(NO_SERVER)
        self.receiver = self.receiver or connection_to(self._celery, self.url)
        bound = Queue(queue, self._exchange, routing_key, auto_delete=True)(self.receiver.default_channel)
        bound.declare()
        bound.consume(queue, callback, no_ack=True)

    def close(self) -> None:
        if self.receiver is not None:
            receiver, self.receiver = self.receiver, None
            receiver.release()


class Dispatcher:
    """Sends a pool's events. Celery's requests use it as their `eventer`."""

    def __init__(self, sender: Sender, hostname: str, commands: Reader) -> None:
        self._celery = sender.celery
        self._hostname = hostname
        self._commands = commands
        self._bus = Bus(sender)
        #: The `worker_send_task_events` setting, which applies unless a command has overridden it.
        self.is_configured = False

    @property
    def enabled(self) -> bool:
        switch = self._commands.events_switch
        return self.is_configured if switch is None else switch

    def send(self, kind: str, **fields: Any) -> None:
        celery, hostname = self._celery, self._hostname
        clock = celery.clock.forward()
        event = Event(kind, hostname=hostname, utcoffset=utcoffset(), pid=os.getpid(), clock=clock, **fields)
        options = {"serializer": celery.conf.event_serializer, "headers": {"hostname": hostname}}
        self._bus.publish(event, kind.replace("-", "."), **options)
