"""Finds and repairs damaged data for `batchq doctor`. Every method is safe while workers are running."""

from collections.abc import Iterator

from batchq.core.formats.states import TOTALS
from batchq.core.storage.chunks import chunked
from batchq.stores.redis import codec
from batchq.stores.redis.reads import RedisReads
from batchq.stores.redis.scripts import QUEUE_KEYS, type_probe

#: Larger queues are searched for orphans only if their number of rows differs from the number of jobs in a state.
ALWAYS_SEARCH = 10_000
_PAGE = 5_000
_COUNTERS = " ".join((*TOTALS, "marks", "batched"))


class RedisRepair(RedisReads):
    def check_queue(self, queue: str) -> None:
        self._query(queue, *(type_probe(name, self._keys.of(queue, name)) for name in QUEUE_KEYS))

    def damaged_counters(self, queue: str, *, repair: bool = False) -> list[str]:
        """Return the names of counters that are not valid numbers. With `repair`, also rebuild them."""
        names = self._run_with_workers("repair/counters", queue, [int(repair), _COUNTERS])[3:]
        return [name.decode() for name in names]

    def damaged_batches(self, queue: str) -> list[str]:
        """Return the ids of batches whose records cannot be read."""
        records = ((codec.text(name), record) for name, record in self._scan(queue, "batches"))
        return sorted({name for name, record in records if codec.read_batch(name, queue, record) is None})

    def orphans(self, queue: str, *, repair: bool = False) -> list[str]:
        """Return the ids of jobs that are stored but in no state. With `repair`, also restore them.

        The search is not atomic and only yields candidates. A script then checks and restores them atomically.
        """
        _, rows, in_a_state = self._run_with_workers("repair/counters", queue, [0, ""])
        if rows == in_a_state and rows > ALWAYS_SEARCH and not repair:
            return []
        candidates = {job_id for job_id, _ in self._scan(queue, "rows")}
        # Page from the tail, because claims shift every index that is counted from the head.
        length = self._query(queue, ("LLEN", key := self._keys.of(queue, "pending")))[0]
        for end in range(0, 2 * length, _PAGE):
            candidates.difference_update(self._query(queue, ("LRANGE", key, -end - _PAGE, -end - 1))[0])
        return [
            codec.text(job_id)
            for ids in chunked(sorted(candidates), len)
            for job_id in self._run_with_workers("repair/orphans", queue, [int(repair), len(ids), *ids])[1:]
        ]

    def _scan(self, queue: str, name: str) -> Iterator[tuple[bytes, bytes]]:
        cursor = b"0"
        while True:
            cursor, flat = self._query(queue, ("HSCAN", self._keys.of(queue, name), cursor, "COUNT", 200))[0]
            yield from zip(flat[::2], flat[1::2], strict=True)
            if cursor == b"0":
                return
