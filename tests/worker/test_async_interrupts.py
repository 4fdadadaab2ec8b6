"""Interrupting an async job in a worker that runs one job at a time leaves the event loop usable."""

from tests.support.pools import on_spool
from tests.support.snippets import time_limits_after

APP = """
import asyncio, socket


@app.on_worker_start
async def connect():
    global reader, writer, echo
    near, far = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=near)
    echo = asyncio.create_task(serve(*await asyncio.open_connection(sock=far)))


async def serve(reader, writer):
    while line := await reader.readline():
        writer.write(line)


async def block():
    note("S")
    time.sleep(3600)


@app.job(timeout=0.05, max_attempts=1)
async def slow(how):
    if how == "waits":
        note("S")
        await asyncio.sleep(3600)
    elif how == "blocks":
        await block()
    else:
        await asyncio.gather(block(), asyncio.sleep(3600), return_exceptions=True)


@app.job
async def cancelled():
    note("S")
    await asyncio.sleep(3600)


@app.job(max_attempts=1)
async def query():
    writer.write(b"ping\\n")
    assert await asyncio.wait_for(reader.readline(), 60) == b"ping\\n"
    note("E")
"""


@on_spool
def test_connections_and_tasks_of_start_hooks_survive_timeouts_and_cancellation(rig):
    rig.app(APP + time_limits_after("S"))
    pool = rig.start("--grace", "1h", "--lease", "3s")
    slow = [rig.enqueue("slow", how) for how in ("waits", "blocks", "blocks in a task")]
    cancelled, query = rig.enqueue("cancelled"), rig.enqueue("query")
    pid = rig.until_started(cancelled)
    rig.store.cancel("default", [cancelled])
    rig.until_counts(pending=0, active=0)
    assert [rig.job(job).reason for job in slow] == ["timed_out"] * 3
    assert [entry.pid for entry in rig.ledger.ends(query)] == [pid]
    assert not pool.lines("killed")
