"""Answers the questions that a project's health checks ask of its broker."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from amqp.exceptions import ConnectionError as BrokerError
from celery.backends.redis import RedisBackend

from batchq.celery.messages import queue_name
from batchq.celery.sender import Sender
from batchq.errors import ConfigError, StoreError
from batchq.stores.spool_checks import fault_of_fallback


class Client:
    """Replaces the Redis client of kombu's channel. Its methods raise kombu's connection error."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender

    def llen(self, name: str | bytes) -> int:
        """Return the number of ready tasks in a queue, of all priorities."""
        queue = queue_name(name.decode() if isinstance(name, bytes) else name)
        with _as_broker_error():
            return self._sender.app.store.levels([queue])[0].pending

    def ping(self) -> bool:
        """Raise unless `delay` would accept a task."""
        celery = self._sender.celery
        try:
            self.llen(celery.conf.task_default_queue)
        except BrokerError:
            settings = self._sender.app.settings
            has_fallback = settings.fallback and not settings.stores_in_spool
            if not has_fallback or fault_of_fallback(settings.spool, ephemeral=settings.fallback_ephemeral):
                raise
            # Celery subscribes to a task's result before it sends the task.
            if isinstance(celery.backend, RedisBackend) and not celery.conf.task_ignore_result:
                with _as_broker_error():
                    celery.backend.client.ping()
        return True

    def __getattr__(self, name: str) -> NoReturn:
        # `hasattr` would hide an AttributeError, and the project would skip its check in silence.
        error = AttributeError if name.startswith("_") else ConfigError
        raise error(f"batchq's queues are not Redis lists. The channel's client has llen and ping, but not {name}.")


@contextmanager
def _as_broker_error() -> Iterator[None]:
    try:
        yield
    except (StoreError, RedisBackend.redis.RedisError) as error:
        raise BrokerError(str(error)) from error
