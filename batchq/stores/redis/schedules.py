"""Schedule records on Redis."""

from __future__ import annotations

from collections.abc import Sequence

from batchq.core.chunks import chunked
from batchq.core.schedule import Changed, ScheduleChange
from batchq.core.states import ResultCode
from batchq.stores.redis import codec
from batchq.stores.redis.reads import RedisReads
from batchq.stores.redis.scripts import Arg


class RedisSchedules(RedisReads):
    def schedule(self, queue: str, changes: Sequence[ScheduleChange]) -> list[Changed]:
        # These sets are in other Cluster slots, so the script cannot write them.
        self._redis.announce(("SADD", self._keys.top("scheduled"), queue))
        if any(change.job for change in changes):
            self._announce(queue)
        results = []
        for chunk in chunked(changes, _size):
            argv = [self._limits.remember_ms, *(arg for change in chunk for arg in _arguments(change))]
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

    def scheduled_queues(self) -> list[str]:
        return sorted(map(codec.text, self._redis.run(("SMEMBERS", self._keys.top("scheduled")))[0]))


def _size(change: ScheduleChange) -> int:
    return len(change.expected) + len(change.record) + (len(change.job.row) if change.job else 0)


def _arguments(change: ScheduleChange) -> tuple[Arg, ...]:
    name, expected, record, job, after, of_outcomes = change
    return name, expected, record, after, *(codec.job_args([job]) if job else ("", "", "")), int(of_outcomes)
