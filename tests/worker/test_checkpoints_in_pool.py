"""Checkpoints in real pools."""

import os
import signal

from tests.support.pools import on_redis
from tests.support.proxy import Proxy

APP = """
import asyncio

@app.job(max_attempts=1, threads=True)
def count():
    job = current_job()
    note("S")
    while True:
        note("E")
        job.checkpoint((job.cursor or 0) + 1)
        time.sleep(0.02)

@app.job(max_attempts=1)
async def acount():
    job = current_job()
    note("S")
    while True:
        note("E")
        await job.acheckpoint((await job.acursor() or 0) + 1)
        await asyncio.sleep(0.02)

@app.job(result=True, backoff=fixed(0.05), threads=True)
def resumes():
    job = current_job()
    if job.cursor is None:
        job.checkpoint(500)
        job.progress(501)
        note("S")
        hold()
        job.checkpoint(600)
    return job.cursor
"""


def test_the_cursor_survives_a_kill_and_graceful_stops(rig):
    rig.app(APP)
    pool = rig.start("--shutdown-timeout", "1h", n=2)
    killed = rig.enqueue("resumes")
    rig.until(lambda: rig.job(killed).progress == (501, None, ""), "the progress")
    os.kill(rig.until_started(killed), signal.SIGKILL)
    rig.until_counts(done=1)
    assert rig.job(killed).result == 500

    ids = [rig.enqueue("count"), rig.enqueue("acount")]
    for start in (1, 2):
        if start == 2:
            pool = rig.start("--shutdown-timeout", "1h", "-c", "2")
        for job_id in ids:
            rig.until_started(job_id, start)
        assert pool.stop() == 0
        for job in map(rig.job, ids):
            assert (job.state, job.attempt, job.errors) == ("pending", 0, ())
            assert job.cursor == len(rig.ledger.ends(job.id))


@on_redis
def test_a_checkpoint_waits_for_redis(rig, servers):
    rig.app(APP)
    with Proxy(servers.get(rig.kind).port) as proxy:
        pool = rig.start("--socket-timeout", "1s", BATCHQ_URL=proxy.url)
        job_id = rig.enqueue("resumes")
        rig.until_started(job_id)
        proxy.silent = True
        rig.release()
        rig.until(lambda: pool.lines("store_unavailable"), "the outage")
        proxy.cut_all()
        proxy.silent = False
        rig.until_counts(done=1)
        pool.stop()
    job = rig.job(job_id)
    assert (job.result, job.cursor, job.attempt) == (600, 600, 1)


FROZEN = """
@app.job(result=True, backoff=fixed(0.05))
def frozen():
    job = current_job()
    note("S")
    if job.token == 1:
        hold()
    job.progress(value := 501 if job.token == 1 else 900)
    job.checkpoint(value)
    note("E")
"""


@on_redis
def test_frozen_worker_cannot_overwrite_the_cursor_of_a_later_attempt(rig):
    rig.app(FROZEN)
    # Enqueue first: a worker releases a job whose blocking claim it reads late, and the token is then 2.
    job_id = rig.enqueue("frozen")
    first = rig.start("--lease", "2s")
    rig.until_started(job_id)
    pids = first.freeze()
    second = rig.start("--lease", "2s")
    rig.until_counts(done=1)
    second.stop()
    rig.release()
    first.thaw(pids)
    rig.until_counts(fenced=1)
    assert (rig.job(job_id).cursor, rig.job(job_id).progress.done) == (900, 900)
    assert [end.token for end in rig.ledger.ends()] == [2]
