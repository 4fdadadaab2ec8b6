"""Remembers which jobs the question of a bulk action counted, so that its answer changes no others.

The ids are kept in the store, because another process may get the answer. If they are not there, the answer leaves out
the jobs that were enqueued, failed or died after the question.
"""

from contextlib import suppress
from hashlib import sha256

from batchq.client import changes
from batchq.client.scan import Scan
from batchq.core.util.json import orjson
from batchq.errors import StoreError

#: The most ids that are kept for one question.
MAX_IDS = 20_000
TTL_MS = 3_600_000


def count_jobs(scan: Scan, asked_ms: int) -> int:
    """Return the number of jobs to ask about, and remember them."""
    if not scan.selection:
        count = sum(scan.store.stats(queue).counts[state] for queue in scan.queues for state in scan.states)
        if count > MAX_IDS:
            return count
    targets = changes.select(scan, asked_ms)
    names = [f"{queue} {job_id}" for (queue, _), ids in targets.items() for job_id in ids]
    if 0 < len(names) <= MAX_IDS:
        # A purge must also work when the store is full.
        with suppress(StoreError):
            scan.store.save_expiring_value(_key(scan, asked_ms, len(names)), orjson.dumps(names), TTL_MS)
    return len(names)


def counted_jobs(scan: Scan, asked_ms: int, count: int) -> changes.Targets:
    """Return those of the question's jobs that still match."""
    saved = b""
    with suppress(StoreError):
        saved = scan.store.expiring_value(_key(scan, asked_ms, count))
    targets = changes.select(scan, asked_ms, without_new_failures=bool(asked_ms) and not saved)
    if not saved:
        return targets
    names = set(orjson.loads(saved))
    counted: changes.Targets = {}
    for (queue, state), ids in targets.items():
        counted[queue, state] = [one for one in ids if f"{queue} {one}" in names]
    return counted


def _key(scan: Scan, asked_ms: int, count: int) -> str:
    # The queues are left out, because a new one may appear before the answer.
    question = repr((scan.states, scan.selection, asked_ms, count))
    return f"question:{sha256(question.encode()).hexdigest()[:32]}"
