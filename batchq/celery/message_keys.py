"""Gives the messages of an outcome the same idempotency keys, whichever attempt sends them."""

import itertools
import zlib
from collections import Counter
from collections.abc import Iterator
from functools import cached_property

from celery.app.task import Context
from celery.backends.base import Backend
from celery.backends.redis import RedisBackend

from batchq.celery.sender import Outgoing
from batchq.core.util.forks import PerProcess
from batchq.job import IdempotencyKey, random_name

#: How long the source of a chord's keys is kept if no worker deletes it.
_SHARED_S = 86_400
#: A random name for this process, and a counter of its outcomes.
_sources = PerProcess(lambda: (random_name(), itertools.count()))


def new_source() -> str:
    """Return the value from which the keys of one outcome are derived."""
    name, numbers = _sources.get()
    return f"{name}-{next(numbers)}"


class MessageKeys:
    """Returns the key of each message in turn.

    Any of a chord's tasks may find it complete when its outcome is sent again. So the first one to send the body shares
    its source through the result backend, until Celery has deleted its own record of the chord.
    """

    def __init__(self, source: str, backend: Backend, request: Context) -> None:
        self._source = source
        self._backend = backend
        self._request = request
        self._sent: Counter[str] = Counter()
        self._has_shared = False

    def __call__(self, message: Outgoing) -> IdempotencyKey:
        source, label = self._source, message.task_name
        if message.task_id in self._body_ids:
            source, label = self._shared_source(), f"body {label}"
        position = self._sent[label]
        self._sent[label] += 1
        process, number = source.split("-")
        name = f"{process}{zlib.crc32(label.encode()):08x}"
        # Most outcomes send one message to a task, so a thousand of them share one key in Redis.
        if position == 0:
            return IdempotencyKey.in_set(name, int(number))
        return IdempotencyKey.in_set(f"{name}{int(number):x}", position)

    def close(self, *, is_resent: bool) -> None:
        """Call this once the outcome is sent, so that a frozen chord can be applied again."""
        if self._has_shared or (is_resent and self._is_left_behind()):
            self._backend.delete(self._shared_key)

    def _is_left_behind(self) -> bool:
        return bool(self._body_ids) and self._backend.get(self._shared_key) in (self._source, self._source.encode())

    @cached_property
    def _body_ids(self) -> set[str]:
        is_shared = self._request.group and isinstance(self._backend, RedisBackend)
        return set(_task_ids(self._request.chord)) if is_shared else set()

    @property
    def _shared_key(self) -> bytes:
        key: bytes = self._backend.get_key_for_group(self._request.group, ".batchq")
        return key

    def _shared_source(self) -> str:
        self._has_shared = True
        with self._backend.client.pipeline() as pipe:
            _, source = pipe.set(self._shared_key, self._source, nx=True, ex=_SHARED_S).get(self._shared_key).execute()
        return source.decode() if isinstance(source, bytes) else str(source)


def _task_ids(value: object) -> Iterator[str]:
    """Yield the ids in a signature and in those that it contains."""
    if isinstance(value, dict):
        if isinstance(task_id := value.get("task_id"), str):
            yield task_id
        value = list(value.values())
    if isinstance(value, (list, tuple)):
        for item in value:
            yield from _task_ids(item)
