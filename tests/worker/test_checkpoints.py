"""Checkpoints and progress, in the test harness and in real pools."""

import asyncio
import os
import pickle
import signal
from datetime import date
from http import HTTPStatus
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from batchq import App, Progress, State, current_job, fixed
from batchq.admin.snapshot import Poller
from batchq.cli.show import show
from batchq.cli.top.draw import View, screen
from batchq.spool import SpoolStore
from batchq.stores.fallback.migration import migrate
from batchq.stores.redis.store import RedisStore
from batchq.worker import checkpoints
from tests.support.operations import OUTCOMES, Q, acknowledge_one, active, lost, register_worker, save
from tests.support.pools import on_redis
from tests.support.proxy import Proxy
from tests.support.waiting import until


@pytest.fixture
def app():
    return App("memory:")


def result_of(app, function, **options):
    with app.testing():
        return app.job(result=True, **{"max_attempts": 1} | options)(function).enqueue().result()


def test_a_retry_reads_the_cursor_and_progress_alone_keeps_it(app):
    def work():
        job = current_job()
        if job.attempt == 1:
            job.checkpoint({"page": [500]})
        elif job.attempt == 2:
            job.progress(7)
        else:
            job.cursor["page"].clear()
            return [job.cursor, app.get(job.id).progress.done]
        raise ValueError

    assert result_of(app, work, max_attempts=3, backoff=fixed(0.1)) == [{"page": [500]}, 7]


def test_invalid_values_are_refused_and_the_cursor_stays(app):
    def work():
        job = current_job()
        job.checkpoint(1)
        for cursor in (date(2030, 1, 1), (1, 2), {1: 2}, [HTTPStatus.OK], float("nan"), "x" * 20_000):
            with pytest.raises((TypeError, ValueError), match="cursor"):
                job.checkpoint(cursor)
        for args in [("1",), (-1,), (1, float("nan")), (2**64,), (1, 2, None)]:
            with pytest.raises((TypeError, ValueError), match="progress"):
                job.progress(*args)
        return [job.cursor, app.get(job.id).cursor]

    assert result_of(app, work) == [1, 1]


def test_current_job_is_still_a_picklable_tuple(app):
    def work():
        job = current_job()
        job.progress(1)
        return [len(job), pickle.loads(pickle.dumps(job)) == job]

    assert result_of(app, work) == [8, True]


@pytest.mark.parametrize("kind", ["plain", "awaited", "grouped", "swallowed"])
def test_ten_stops_cost_no_attempt_and_skip_no_item(app, kind):
    items = []

    def plain():
        job = current_job()
        for n in range(job.cursor or 0, 10):
            items.append(n)
            job.progress(n + 1, 10)
            job.checkpoint(n + 1)

    async def awaited():
        job = current_job()
        for n in range(await job.acursor() or 0, 10):
            items.append(n)
            await job.aprogress(n + 1, 10)
            await job.acheckpoint(n + 1)

    async def grouped():
        async with asyncio.TaskGroup() as group:
            group.create_task(awaited())

    async def swallowed():
        await asyncio.gather(awaited(), return_exceptions=True)

    with app.testing() as harness:
        harness.yield_at_checkpoints = True
        ref = app.job(max_attempts=1, result=True)(locals()[kind]).enqueue()
        assert ref.progress() is None
        assert len(harness.run_pending()) == 11
        job = ref.get()
        assert (items, job.state, job.attempt, job.errors) == (list(range(10)), State.COMPLETED, 1, ())
        assert asyncio.run(ref.aprogress()) == Progress(10, 10)


def test_a_stale_handler_is_stopped_and_counted_as_fenced(app):
    continued = []

    @app.job
    def work():
        job = current_job()
        if job.token == 1:
            job.checkpoint(500)
            worker = ref.get().worker
            app.store.acknowledge(job.queue, worker, [lost(one, 0) for one in app.store.seal(job.queue, worker).claims])
            app.store.reap(job.queue, worker)
            harness.run_for(1)
        value = 501 if job.token == 1 else job.cursor + 400
        job.progress(value)
        job.checkpoint(value)
        continued.append(value)

    with app.testing() as harness:
        ref = work.options(result=True).enqueue()
        harness.run_pending()
        assert (continued, ref.get().cursor, ref.progress().done) == ([900], 900, 900)
        assert app.store.stats("default").totals["fenced"] == 1


@pytest.mark.slow_variants("1000000")
@pytest.mark.parametrize("reports", [1000, pytest.param(1_000_000, marks=pytest.mark.process)])
def test_reports_within_one_interval_are_one_write(app, monkeypatch, reports):
    monkeypatch.setattr(checkpoints, "PROGRESS_S", 3600)

    @app.job(result=True)
    def work():
        job = current_job()
        for n in range(reports):
            job.progress(n)
        job.progress(reports, reports, "\ud800" + "x" * 500)

    with app.testing(inline=True) as harness:
        harness.store.checkpoint = Mock(wraps=harness.store.checkpoint)
        assert work.enqueue().progress() == Progress(reports, reports, "?" + "x" * 199)
        assert harness.store.checkpoint.call_count == 1


def test_progress_is_written_while_the_handler_is_busy(app, monkeypatch):
    monkeypatch.setattr(checkpoints, "PROGRESS_S", 0.001)

    def work():
        job = current_job()
        for n in (1, 29):
            job.progress(n, 100, "rows")
            until(lambda n=n: app.get(job.id).progress == (n, 100, "rows"), "the write")
        return str(app.get(job.id).progress)

    assert result_of(app, work) == "29% (29/100) rows"


def test_show_and_top_display_progress(tmp_path):
    with App(url := f"spool:{tmp_path / 'spool'}") as app:
        save(app.store, active(app.store, "a", register_worker(app.store)), 250)
        assert "25% (250/1000)" in CliRunner().invoke(show, ["a", "--url", url]).output
        worker = {"id": "w1", "host": "h", "pid": 1, "state": "busy", "job": "a", "queue": Q, "running_ms": 5000}
        app.store.publish("m", {"id": "m", "workers": [worker]}, 3_600_000)
        poller = Poller(app.store, url, 1, lambda: None)
        poller.poll()
        assert any("25% a" in line.plain for line in screen(poller.snapshot, View(), 100, 30, 0))


def test_a_job_keeps_its_cursor_when_it_moves_to_redis(tmp_path, redis_server, prefix):
    spool, redis = SpoolStore(tmp_path / "spool"), RedisStore(redis_server.url, prefix=prefix)
    claim = active(spool, "a", register_worker(spool))
    save(spool, claim, 500)
    acknowledge_one(spool, OUTCOMES["release"](claim))
    assert sum(migrate(spool, redis)) == 1
    assert (redis.get(Q, "a").cursor, spool.checkpoints(Q, ["a"])) == (500, [b""])
    spool.close()
    redis.close()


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
