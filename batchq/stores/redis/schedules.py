"""Schedule records on Redis."""

from collections.abc import Sequence

from batchq.core.formats.record import MAX_DISPLAY_MS
from batchq.core.formats.schedule import MISSING, Changed, ScheduleChange
from batchq.core.formats.states import ResultCode
from batchq.core.storage.chunks import chunked
from batchq.stores.redis import codec
from batchq.stores.redis.reads import RedisReads
from batchq.stores.redis.scripts import Arg


class RedisSchedules(RedisReads):
    def schedule(self, queue: str, changes: Sequence[ScheduleChange]) -> list[Changed]:
        # These sets are in other Cluster slots, so the script cannot write them.
        if not all(change.is_stored for change in changes):
            self._redis.announce(("SADD", self._keys.top("scheduled"), queue))
        if any(change.creates_stored for change in changes):
            # This must succeed, because masters find the schedule by it. It also fails on a full server.
            self._redis.run(("SADD", self._keys.top("stored_scheduled"), queue))
        if any(change.job for change in changes):
            self._announce(queue)
        results = []
        for chunk in chunked(changes, _size):
            argv = [self._retention.remember_ms, *(arg for change in chunk for arg in _arguments(change))]
            reply = self._redis.run_script("schedule", queue, argv)
            codec.raise_refusal(queue, [change.job for change in chunk if change.job], reply)
            flat = reply[1]
            for change, code, stored in zip(chunk, codec.read_codes(flat[::2]), flat[1::2], strict=True):
                if code is not ResultCode.STALE:
                    stored = change.record if code is ResultCode.OK else change.expected
                results.append(Changed(code, stored))
        return results

    def schedules(self, queue: str, *, outcomes: bool = False) -> dict[str, bytes]:
        [flat] = self._query(queue, ("HGETALL", self._keys.of(queue, "schedule_outcomes" if outcomes else "schedules")))
        return dict(zip(map(codec.text, flat[::2]), flat[1::2], strict=True))

    def scheduled_queues(self, *, stored: bool = False) -> list[str]:
        [queues] = self._redis.run(("SMEMBERS", self._keys.top("stored_scheduled" if stored else "scheduled")))
        return sorted(map(codec.text, queues))

    def stored_schedules(self, queue: str, names: Sequence[str]) -> list[bytes]:
        [[token, *records]] = self._query(queue, ("HMGET", self._keys.of(queue, "stored_schedules"), "", *names))
        missing = MISSING + (token or b"")
        return [missing if record is None else record for record in records]

    def schedule_names(self, queue: str, start: str, limit: int) -> list[str]:
        key = self._keys.of(queue, "schedule_names")
        [names] = self._query(queue, ("ZRANGE", key, f"[{start}", "+", "BYLEX", "LIMIT", 0, limit))
        return list(map(codec.text, names))

    def next_schedules(self, queue: str, limit: int) -> list[tuple[str, int]]:
        [flat] = self._query(queue, ("ZRANGE", self._keys.of(queue, "schedule_due"), 0, limit - 1, "WITHSCORES"))
        times = (int(min(max(float(score), 0), MAX_DISPLAY_MS)) for score in flat[1::2])
        return list(zip(map(codec.text, flat[::2]), times, strict=True))


def _size(change: ScheduleChange) -> int:
    return len(change.expected) + len(change.record) + (len(change.job.row) if change.job else 0)


def _arguments(change: ScheduleChange) -> tuple[Arg, ...]:
    name, expected, record, job, after, of_outcomes, is_stored, due_ms = change
    if is_stored:
        kind = "stored"
    elif of_outcomes:
        kind = "outcomes"
    else:
        kind = "declared"
    job_args = codec.job_args([job]) if job else ("", "", "")
    return name, expected, record, after, *job_args, kind, "" if due_ms is None else due_ms
