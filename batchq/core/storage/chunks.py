"""Splits work into chunks that one store call can carry."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice

from batchq.core.storage.store import MAX_BYTES, MAX_JOBS, MAX_KEYED_BYTES
from batchq.job import NewJob

#: More than `with_call_time` adds to a row.
_CALL_TIME_BYTES = 32


def row_size(job: NewJob) -> int:
    return len(job.row)


def size_after_wait(job: NewJob) -> int:
    """Return the size of a job's row, with room to grow.

    A row can grow while it waits. Its chunk must still be one call, because it is resent or spooled as a whole.
    """
    return len(job.row) + _CALL_TIME_BYTES


def check_one_call(jobs: Sequence[NewJob]) -> list[NewJob]:
    """Return jobs that share an idempotency key as one chunk. Raises ValueError if one call cannot carry them."""
    is_too_large = len(jobs) > 1 and sum([len(job.row) for job in jobs]) > MAX_KEYED_BYTES
    if len(jobs) > MAX_JOBS or is_too_large:
        raise ValueError(
            f"{len(jobs)} jobs exceed the limit for one store call: at most {MAX_JOBS} jobs and {MAX_KEYED_BYTES} bytes"
        )
    return list(jobs)


def takes_several_calls(ids: Sequence[str]) -> bool:
    return len(list(islice(chunked(ids, len), 2))) > 1


def chunked[T](
    items: Iterable[T],
    size_of: Callable[[T], int],
    max_items: int = MAX_JOBS,
    max_bytes: int = MAX_BYTES,
    *,
    flush_on: type[Exception] = Exception,
) -> Iterator[list[T]]:
    """Yield non-empty chunks. An item larger than `max_bytes` gets its own chunk.

    If `items` raises `flush_on`, the partial chunk is yielded before the error propagates. Imports and forwarding
    derive idempotency keys from chunk numbers, so the boundaries must not change between releases.
    """
    chunk: list[T] = []
    total = 0
    try:
        for item in items:
            size = size_of(item)
            if chunk and (len(chunk) >= max_items or total + size > max_bytes):
                yield chunk
                chunk, total = [], 0
            chunk.append(item)
            total += size
    except flush_on:
        if chunk:
            yield chunk
        raise
    if chunk:
        yield chunk
