"""Producers, pools and commands that share a fallback spool during Redis outages."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from batchq import App
from batchq.job import IdempotencyKey, NewJob, new_id, pack_row, random_name
from batchq.spool import drop, inbox
from batchq.spool.inbox_format import address_of
from batchq.stores.redis.store import RedisStore
from tests.support.commands import CommandResult
from tests.support.outages import DURABLE
from tests.support.pool_commands import call
from tests.support.rig import Rig
from tests.support.servers import Server, free_port
from tests.support.snippets import FAST_STATUS
from tests.support.waiting import DEADLINE_S, until

Serve = Callable[..., Server]
RigOn = Callable[[Server], Rig]


ENQUEUEING = """
@app.job
def go():
    note("S")
    hold()
    for n in range(5):
        last.enqueue()
    note("E")


@app.job(queue="last")
def last():
    note("S")
"""


def producer_app(rig: Rig, url: str, **settings: object) -> App:
    """Return an app that shares the rig's fallback spool."""
    base = {"prefix": rig.prefix, "spool": str(rig.folder / "fallback"), "fallback_ephemeral": True}
    return App(url, **base, enqueue_timeout=0.2, **settings)


@pytest.mark.slow_variants("replied")
@pytest.mark.parametrize("confirmed", [False, True], ids=["replied", "confirmed"])
def test_each_job_runs_once_across_server_restarts(serve: Serve, rig_on: RigOn, confirmed: bool) -> None:
    server = serve(*DURABLE)
    rig = rig_on(server)
    confirm = ("waitaof" if server.flavour == "valkey" else "grace") if confirmed else "reply"
    rig.start(n=2, BATCHQ_FORWARD_CONFIRM=confirm)
    accepted: list[str] = []
    with producer_app(rig, server.url, forward_confirm=confirm, ordered=confirmed) as app:

        def produce() -> None:
            accepted.extend(app.enqueue("work").id for _ in range(20))

        for change in (server.kill, server.start) * 2:
            produce()
            # The server stops or starts while more jobs are enqueued.
            producer = threading.Thread(target=produce)
            producer.start()
            change()
            producer.join()
    rig.until(lambda: len(rig.ledger.ends()) >= 160, "all jobs have run")
    rig.until_counts(done=160, active=0, pending=0)
    assert sorted(entry.job for entry in rig.ledger.starts()) == sorted(accepted)
    stats = rig.stats()
    assert stats.totals["forwarded"] > 0
    assert (stats.totals["enqueued"], stats.totals["fenced"]) == (160, 0)
    # A file is removed after its jobs are stored, so the jobs may finish first.
    rig.until(lambda: inbox.census(rig.folder / "fallback") == inbox.Census(0, 0, 0), "the spool is empty")


def test_pool_logs_an_outage_once_while_its_handlers_enqueue(serve: Serve, rig_on: RigOn) -> None:
    server = serve(*DURABLE)
    rig = rig_on(server)
    rig.app(ENQUEUEING + FAST_STATUS)
    pool = rig.start(n=3, BATCHQ_FALLBACK_EPHEMERAL="yes", BATCHQ_ENQUEUE_TIMEOUT="100ms")
    for job in [rig.enqueue("go") for _ in range(3)]:
        rig.until_started(job)
    server.kill()
    rig.until(lambda: pool.lines("store_unavailable"), "the outage is logged")
    rig.release()
    rig.until(lambda: inbox.census(rig.folder / "fallback").jobs >= 9, "jobs are spooled")
    rig.until(lambda: len(rig.ledger.ends()) == 3, "the handlers have ended")
    waiting = inbox.census(rig.folder / "fallback").jobs
    server.start()
    rig.until_counts("last", pending=0, active=0, done=15)
    assert len(pool.lines("store_unavailable")) == 1
    [back] = pool.lines("store_back")
    assert f"spooled={waiting} outages=1" in back
    rig.until(lambda: [one["outages"] for one in rig.store.masters()] == [1], "the counter is published")


@pytest.mark.smoke
def test_pool_started_during_an_outage_runs_spooled_jobs_afterwards(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    server.kill()
    pool = rig.start(n=1, ready=False)
    rig.until(lambda: pool.lines("store_unavailable"), "the outage is logged")
    with producer_app(rig, server.url) as app:
        ref = app.enqueue("work")
    assert ref.spooled
    server.start()
    rig.until(lambda: rig.ledger.ends(), "the job runs")
    assert [entry.job for entry in rig.ledger.starts()] == [ref.id]
    assert pool.stop() == 0
    assert pool.lines("ingested")


def test_master_forwards_a_backlog_in_chunks(serve: Serve, rig_on: RigOn) -> None:
    """This lets the master do its other tasks between the chunks."""
    server = serve()
    rig = rig_on(server)
    folder = rig.folder / "fallback"
    [name] = drop(folder, [("default", NewJob(new_id(), pack_row("work")))])
    first = folder / "inbox" / "new" / name
    for n in range(1200):
        # Write the files directly, to avoid thousands of fsync calls.
        (folder / "inbox" / "new" / f"{name[:16]}-1-{n}.1.ndjson").write_text(
            json.dumps({"job": "work", "id": f"old-{n}", "queue": "other"})
        )
    assert first.exists()
    pool = rig.start("-q", "default", n=1)
    job = rig.enqueue("work")
    rig.until_started(job)
    rig.until(lambda: inbox.census(folder).files == 0, "all files are forwarded")
    assert rig.store.stats("other").totals["forwarded"] == 1200
    assert pool.stop() == 0
    assert len(pool.lines("ingested")) > 1


def test_pool_without_fallback_does_not_forward(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    folder = rig.folder / "fallback"
    drop(folder, [("default", NewJob(new_id(), pack_row("work")))])
    rig.start("--no-fallback", n=1)
    rig.enqueue("work")
    rig.until_counts(done=1)
    assert inbox.census(folder).files == 1


# -- the command line ------------------------------------------------------------------------------------------------


def batchq(rig: Rig, *args: str, url: str) -> CommandResult:
    timeout = "30s" if url == rig.url else "100ms"
    return call(rig, *args, BATCHQ_URL=url, BATCHQ_FALLBACK_EPHEMERAL="yes", BATCHQ_ENQUEUE_TIMEOUT=timeout)


@pytest.mark.smoke
def test_enqueue_command_spools_and_forward_command_forwards(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    unreachable_url = f"redis://127.0.0.1:{free_port()}/0"
    strict = batchq(rig, "enqueue", "work", "--no-fallback", url=unreachable_url)
    assert strict.code == 4
    spooled = batchq(rig, "enqueue", "work", "--json", url=unreachable_url)
    assert spooled.code == 0
    assert "waits in this host's spool" in spooled.err
    output = json.loads(spooled.out)
    assert output["spooled"] is True
    assert batchq(rig, "spool", "forward", url=unreachable_url).code == 4
    # The file is addressed to the unreachable server, so forwarding it elsewhere needs --all.
    assert json.loads(batchq(rig, "spool", "forward", "--json", url=server.url).out)["jobs"] == 0
    sent = batchq(rig, "spool", "forward", "--all", "--json", url=server.url)
    assert sent.code == 0, sent.err
    assert {"files": 1, "jobs": 1, "bad": 0}.items() <= json.loads(sent.out).items()
    assert rig.store.get("default", output["id"]) is not None
    (rig.folder / "fallback" / "inbox" / "new" / "bad.json").write_text("{")
    bad = batchq(rig, "spool", "forward", url=server.url)
    assert bad.code == 1
    assert "rejected" in bad.err
    wrong = batchq(rig, "spool", "forward", url=f"spool:{rig.folder / 'store'}")
    assert wrong.code == 2


def test_forward_watch_waits_for_redis_and_resumes_after_a_kill(serve: Serve, rig_on: RigOn) -> None:
    server = serve(*DURABLE)
    rig = rig_on(server)
    folder: Path = rig.folder / "fallback"
    store = RedisStore(server.url, prefix=rig.prefix)
    to = address_of(store.destination)
    ids = []

    def spool_jobs(n: int) -> None:
        for _ in range(n):
            job = NewJob(new_id(), pack_row("work"))
            ids.append(job.id)
            drop(folder, [("default", job)], key=IdempotencyKey(random_name(), 1), maybe=True, to=to)

    spool_jobs(20)
    server.kill()
    watch = [sys.executable, "-m", "batchq", "spool", "forward", "--watch"]
    env = rig.env(BATCHQ_URL=server.url, BATCHQ_ENQUEUE_TIMEOUT="1s")
    first = subprocess.Popen(watch, env=env, cwd=rig.folder, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    assert first.stderr is not None
    assert b"check the url" in first.stderr.readline()
    server.start()
    until(lambda: inbox.census(folder).files == 0, "all files are forwarded")
    spool_jobs(50)
    until(lambda: inbox.census(folder).files < 50, "some files are forwarded")
    first.kill()
    first.wait()
    first.stderr.close()
    second = subprocess.Popen(watch, env=env, cwd=rig.folder, stdout=subprocess.DEVNULL)
    try:
        # The first forwarder may have sent everything. These files show when the second one has started.
        spool_jobs(10)
        until(lambda: inbox.census(folder).files == 0, "all files are forwarded")
        os.kill(second.pid, signal.SIGINT)
        assert second.wait(DEADLINE_S) == 130
    finally:
        second.kill()
        second.wait()
    rig.start(n=2)
    rig.until_counts(done=80, pending=0, active=0)
    assert sorted(entry.job for entry in rig.ledger.starts()) == sorted(ids)
    store.close()


def test_world_writable_spool_is_logged_once_and_the_pool_keeps_working(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    folder = rig.folder / "fallback"
    drop(folder, [("default", NewJob(new_id(), pack_row("work")))])
    folder.chmod(0o777)
    pool = rig.start("--sweep", "50ms", n=1)
    rig.until(lambda: pool.lines("spool_unusable"), "the unusable spool is logged")
    for n in range(1, 4):
        rig.enqueue("work", 0.1)
        rig.until_counts(done=n)
    assert len(pool.lines("spool_unusable")) == 1
    assert not pool.lines("store_unavailable")
    folder.chmod(0o700)
    rig.until_counts(done=4)
