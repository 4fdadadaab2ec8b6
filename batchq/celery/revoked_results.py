"""Marks the results of revoked tasks that have not started."""

from contextlib import suppress

from celery import states
from celery.backends.base import Backend
from celery.backends.redis import RedisBackend, SentinelBackend
from celery.exceptions import TaskRevokedError

from batchq.core.storage.chunks import chunked

_NOT_STARTED = (states.PENDING, states.RECEIVED, states.RETRY, states.REJECTED)

#: Stores and publishes a result as Celery does, unless a worker has stored another since it was read.
_REPLACE = """
if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then return end
redis.call('SET', KEYS[1], ARGV[2])
if tonumber(ARGV[3]) > 0 then redis.call('EXPIRE', KEYS[1], ARGV[3]) end
redis.call('PUBLISH', KEYS[1], ARGV[2])
"""


def mark_revoked(backend: Backend, ids: list[str]) -> dict[str, str]:
    """Return the state that each task had. A subclass of the Redis backend may store results in another way."""
    found: dict[str, str] = {}
    if type(backend) in (RedisBackend, SentinelBackend):
        for chunk in chunked(ids, len):
            found |= _mark_in_redis(backend, chunk)
        return found
    # Without a result backend, there is no state to read.
    with suppress(NotImplementedError):
        for task_id in ids:
            found[task_id] = backend.get_state(task_id)
            if found[task_id] in _NOT_STARTED:
                backend.mark_as_revoked(task_id, "revoked")
    return found


def _mark_in_redis(backend: RedisBackend, ids: list[str]) -> dict[str, str]:
    keys, found = [backend.get_key_for_task(task_id) for task_id in ids], {}
    error = backend.encode_result(TaskRevokedError("revoked"), states.REVOKED)
    meta = backend._get_result_meta(result=error, state=states.REVOKED, traceback=None, request=None)
    with backend.client.pipeline(transaction=False) as pipeline:
        for task_id, key, stored in zip(ids, keys, backend.mget(keys), strict=True):
            found[task_id] = backend.decode_result(stored)["status"] if stored else states.PENDING
            if found[task_id] in _NOT_STARTED:
                value = backend.encode(meta | {"task_id": task_id})
                pipeline.eval(_REPLACE, 1, key, stored or b"", value, backend.expires or 0)
        pipeline.execute()
    return found
