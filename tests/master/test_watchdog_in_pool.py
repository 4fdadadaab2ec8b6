"""A pool that is alive and consumes nothing: the watchdog connects it anew, replaces its workers, or gives up."""

from __future__ import annotations

import signal

from batchq.system.scoreboard import IDLE, Scoreboard
from tests.support.pools import on_redis
from tests.support.rig import Rig, freeze, let_pass

APP = """
@app.job
def short():
    note("S")
    note("E")
"""

#: A worker that has lost its way to the jobs, and does not notice.
DEAF = """
from batchq.stores.redis.store import RedisStore
from batchq.worker.feeder import Feeder

RedisStore.claiming_waiter = lambda self, queue, request: self.wake_waiter([queue])
_exchange = Feeder.exchange
Feeder.exchange = lambda self, queue, want: _exchange(self, queue, 0 if deaf() else want)
"""

MENDED_BY_A_NEW_CONNECTION = """
_close, _closed = RedisStore.close, []
RedisStore.close = lambda self: (_closed.append(os.getpid()), _close(self))
deaf = lambda: os.getpid() not in _closed
"""


def stop_after(step: str) -> str:
    """Return app code that omits the watchdog's later steps, so that this one may take any time to work."""
    return f"""
from batchq.master.health import Remedy, Watchdog
_look = Watchdog.check

def look(*args, **kwargs):
    if Remedy.{step} not in _taken:
        _taken.append(_look(*args, **kwargs))
        return _taken[-1]

Watchdog.check, _taken = look, []
"""


def steps(rig: Rig) -> list[str]:
    return [line.split("step=")[1].split(" ")[0] for line in rig.pools[0].lines("stalled")]


def test_worker_that_lost_its_connection_gets_a_new_one(redis_rig: Rig) -> None:
    """It is told, connects anew, and works on; nobody is replaced."""
    redis_rig.app(APP + DEAF + MENDED_BY_A_NEW_CONNECTION + stop_after("RECONNECT"))
    pool = redis_rig.start("--watchdog", "400ms")
    workers = pool.workers()
    redis_rig.enqueue("short")
    redis_rig.until_counts(done=1)
    assert steps(redis_rig) == ["reconnect"]
    assert pool.workers() == workers
    assert pool.stop() == 0


@on_redis
def test_idle_worker_that_hangs_is_replaced(rig: Rig) -> None:
    """Stopped, so that neither order nor TERM reaches it: it is killed, and the next one does the work."""
    rig.app(APP + stop_after("REPLACE"))
    pool = rig.start("--watchdog", "400ms", "--grace", "300ms", "--pid-file", str(rig.folder / "pool.pid"))
    [worker] = pool.workers()
    slot = Scoreboard.at(str(rig.folder / "pool.pid.board")).slot(0)
    rig.until(lambda: slot.state == IDLE, "it is idle")
    freeze(worker)
    job = rig.enqueue("short")
    assert rig.until_started(job) != worker
    assert steps(rig) == ["reconnect", "replace"]
    rig.until(lambda: len(pool.workers()) == 1, "the one that hangs is killed")
    stats = rig.until_counts(done=1)
    assert (stats.totals["crashed"], stats.totals["lost"]) == (0, 0)
    assert pool.stop() == 0


def test_pool_that_nothing_mends_gives_up(redis_rig: Rig) -> None:
    """Exit 5, and the job is as it was."""
    redis_rig.app(APP + DEAF + "deaf = lambda: True\n")
    job = redis_rig.enqueue("short")
    pool = redis_rig.start("--watchdog", "400ms", n=2, ready=False)
    assert pool.wait() == 5
    assert steps(redis_rig) == ["reconnect", "replace", "give_up"]
    assert redis_rig.job(job).attempts == 0


def test_pools_that_have_a_reason_to_claim_nothing_are_left_alone(redis_rig: Rig) -> None:
    """An empty queue, a paused queue and a quiet pool."""
    redis_rig.app(APP)
    pool = redis_rig.start("--watchdog", "100ms", n=1)
    redis_rig.store.pause("default")
    redis_rig.enqueue("short")
    pool.send(signal.SIGUSR1)
    redis_rig.until(lambda: redis_rig.stats().oldest_pending_age_ms > 500, "some time has gone by")
    assert not pool.lines("stalled")
    pool.send(signal.SIGTSTP)
    redis_rig.until(lambda: pool.lines("quiet"), "it is quiet")
    redis_rig.store.resume("default")
    let_pass(0.5)
    assert not pool.lines("stalled")
    assert pool.stop() == 0
