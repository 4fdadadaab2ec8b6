"""A chunk at the byte limit is one store call, so it can be repeated or spooled under one idempotency key."""

import asyncio
import threading
from pathlib import Path

import pytest

from batchq import App
from batchq.client.bridge import Bridge
from batchq.core.jobs.envelope import backdate
from batchq.core.storage.store import MAX_BYTES, RetentionPeriods
from batchq.job import IdempotencyKey
from batchq.spool import drop
from batchq.spool.disk.layout import Layout
from batchq.spool.tools.maintenance import accept
from batchq.stores.fallback.forward import RedisDrain
from tests.support.operations import Q, a_job
from tests.support.waiting import DEADLINE_S

KEY = IdempotencyKey("stream", 1)


def bytes_after_a_wait(jobs):
    return sum(len(job.row) for job in backdate(jobs, 1_800_000_000_000_000, 1_800_000_001_000_000))


@pytest.mark.parametrize("option", [{"unique": True}, {"group": "g"}, {"sequence": "s"}, {"expires": 60}], ids=str)
def test_bulk_chunk_fits_one_call_after_a_wait(option):
    with App("memory:") as app:
        call = app.call("work").options(**option)
        jobs = (call.build_deferred((number, "x" * 3000), {}).jobs[0] for number in range(400))
        first, second = (chunk for chunk, _ in app.producer.send_many(Q, jobs))
    assert len(first + second) == 400
    assert 0.99 * MAX_BYTES < bytes_after_a_wait(first) <= MAX_BYTES


@pytest.mark.parametrize("size", [20_000, 600_000])
def test_merged_calls_fit_one_call_and_keep_their_order(size):
    jobs = [a_job(None, "x" * size) for _ in range(3_000_000 // size)]
    chunks = []
    all_wait = threading.Event()

    def send(queue, chunk):
        all_wait.wait(DEADLINE_S)
        chunks.append(chunk)
        return [(job.id, True, False) for job in chunk]

    async def main():
        bridge = Bridge(send, None)
        calls = asyncio.gather(*(bridge.send(Q, job) for job in jobs))
        await asyncio.sleep(0)
        all_wait.set()
        await calls

    asyncio.run(main())
    assert [job.id for chunk in chunks for job in chunk] == [job.id for job in jobs]
    assert max(map(bytes_after_a_wait, chunks)) <= MAX_BYTES


@pytest.mark.parametrize("was_rejected", [False, True])
@pytest.mark.parametrize("stored", [0, 52, 60])
def test_oversized_file_of_an_older_producer_arrives(store, spool, stored, was_rejected):
    jobs = [a_job(None, "x" * 20_000) for _ in range(60)]
    if stored:
        store.enqueue(Q, jobs[:stored], KEY)
    drop(spool, [(Q, job) for job in jobs], key=KEY, maybe=True)
    if was_rejected:
        [file] = spool.glob("inbox/new/*")
        bad = file.rename(spool / "inbox/bad" / f"{'0' * 24}-{file.name}")
        Path(f"{bad}.why").write_text("mark: a mark must belong to a single enqueue call, but was found on 60 jobs\n")
        assert accept(Layout(str(spool)), bad.name) == 60
    assert RedisDrain(store, spool, RetentionPeriods()).run().bad == 0
    assert store.stats(Q).counts["pending"] == 60
