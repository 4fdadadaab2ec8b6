"""Two pools go through a slow reload, a restart of Redis and a stop. No job dies, and none runs beside itself."""

import signal

import pytest

from tests.support.rig import opened
from tests.support.servers import Server, flavours

pytestmark = [pytest.mark.process, pytest.mark.slow]

#: It must outlast a restart of the server.
LEASE_S = 15
FLAGS = ("--lease", f"{LEASE_S}s", "--shutdown-timeout", "2s")

APP = """
import asyncio, contextlib, fcntl

if os.path.exists("slow"):
    open(f"importing-{os.getpid()}", "w").close()
    hold(f"imported-{os.getpid()}")


@contextlib.contextmanager
def exporting():
    name = current_job().id
    with open(f"{name}.lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            note("O")
        note("S")
        try:
            yield
            open(f"{name}.tmp", "w").close()
        finally:
            # This raises after an interrupt.
            os.remove(f"{name}.tmp")
        note("E")


@app.job(max_attempts=1, limit=1)
def plain():
    with exporting():
        hold()


@app.job(max_attempts=1)
async def awaiting():
    with exporting():
        while not os.path.exists("release"):
            await asyncio.sleep(0.01)


@app.job(max_attempts=1, durable=True)
def durable():
    current_job().step("export", exporting()(hold))


@app.job(max_attempts=1)
def short():
    with exporting():
        time.sleep(0.01)
"""


@pytest.fixture
def server():
    server = Server(flavours()[0], "--appendonly", "yes")
    yield server
    server.stop()


def delay_import(rig):
    """Let the next import outlast a lease and the other master's search for lost workers. Return its pid."""
    [marker] = rig.until(lambda: list(rig.folder.glob("importing-*")), "an import has begun")
    marker.unlink()
    end_ms = rig.store.now_ms() + 2 * LEASE_S * 1000
    rig.until(lambda: rig.store.now_ms() > end_ms, "two leases have passed")
    pid = int(marker.name.removeprefix("importing-"))
    rig.release(f"imported-{pid}")
    return pid


def reload_slowly(rig, pool):
    """A reload imports the app in a trial process, whose time sets the extended leases, and then in the master."""
    rig.release("slow")
    pool.send(signal.SIGHUP)
    delay_import(rig)
    assert delay_import(rig) == pool.pid
    rig.until(lambda: pool.lines("reloaded"), "the reload has finished")


def restart(rig, server):
    server.process.terminate()
    assert server.process.wait() == 0
    rig.until(lambda: all(pool.lines("store_unavailable") for pool in rig.pools), "both pools have noticed")
    server.start()
    rig.until(lambda: all(pool.lines("store_back") for pool in rig.pools), "both pools have reconnected")


def test_deployment_costs_no_job_its_only_attempt(server, tmp_path, prefix):
    with opened(tmp_path, server.flavour, server.url, prefix) as rig:
        rig.app(APP)
        first = rig.start(*FLAGS, n=3)
        long_jobs = []
        for name in ("plain", "awaiting", "durable"):
            long_jobs.append(rig.enqueue(name))
            rig.until_started(long_jobs[-1])
        second = rig.start(*FLAGS, n=4)

        short_jobs = rig.enqueue_many("short", [()] * 200)
        reload_slowly(rig, first)
        short_jobs += rig.enqueue_many("short", [()] * 200)
        restart(rig, server)
        assert rig.ledger.entries("O") == []

        short_jobs += rig.enqueue_many("short", [()] * 200)
        assert first.stop() == 0
        assert rig.stats().counts["dead"] == 0
        for job in long_jobs:
            rig.until_started(job, times=2)
        rig.release()
        rig.until_counts(done=603, dead=0, active=0)
        assert second.stop() == 0

        assert rig.ledger.entries("O") == []
        assert sorted(entry.job for entry in rig.ledger.ends()) == sorted(long_jobs + short_jobs)
        assert {entry.attempt for entry in rig.ledger.starts()} == {1}
        for pool in (first, second):
            assert pool.lines("reaped_lost") == pool.lines("stalled") == []
