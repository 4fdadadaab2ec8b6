"""Redis failures: restarts, eviction, flushed scripts, read-only replicas, hangs and clock jumps."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable

import pytest

from batchq import App
from batchq.core.formats.states import State
from tests.stores.redis.users import url_of
from tests.support.outages import DURABLE, documented_rights
from tests.support.pool_commands import app_on, call, server_of, stays
from tests.support.proxy import Proxy
from tests.support.rig import Pool, Rig, freeze
from tests.support.servers import Server, free_port
from tests.support.snippets import ALWAYS_SHORT, SERVERS_CLOCK
from tests.support.waiting import DEADLINE_S, until
from tests.support.wallclock import WallClock

Serve = Callable[..., Server]
RigOn = Callable[[Server], Rig]

APP = """
@app.job
def work(seconds=0.0, **more):
    note("S")
    time.sleep(seconds)
    note("E")


@app.job(max_attempts=3, backoff=fixed(0.1))
def fails_first():
    note("S")
    if current_job().attempt == 1:
        raise ValueError("first")
    note("E")


@app.job
def blocks():
    note("S")
    while not os.path.exists("proceed"):
        time.sleep(0.01)
    note("E")
"""


def check_each_ran_once(rig: Rig, ids: list[str]) -> None:
    """Wait for these jobs to finish, and check that each started once."""
    rig.until(lambda: {entry.job for entry in rig.ledger.ends()} >= set(ids), "all jobs have run")
    assert sorted(entry.job for entry in rig.ledger.starts()) == sorted(ids)


# -- eviction ----------------------------------------------------------------------------------------------------------


def test_every_eviction_policy_causes_a_warning(serve: Serve, rig_on: RigOn) -> None:
    server = serve(*DURABLE, "--maxmemory", "64mb")
    rig = rig_on(server)
    for policy in ("allkeys-lru", "volatile-lru", "volatile-ttl", "noeviction"):
        server.client.config_set("maxmemory-policy", policy)
        assert (f"maxmemory-policy is {policy}" in "".join(rig.store.warnings())) == (policy != "noeviction")
    rules = [rule.replace("~bq:", f"~{rig.prefix}:") for rule in documented_rights()]
    server.client.execute_command("ACL", "SETUSER", "batchq", *rules, "-info")
    pool = rig.start(BATCHQ_URL=url_of(server, "batchq:change-me"))
    rig.until_started(rig.enqueue("work"))
    assert "INFO is forbidden" in "".join(pool.lines("store_warning"))
    assert pool.stop() == 0


@pytest.mark.parametrize("size", [1000, pytest.param(20_000, marks=pytest.mark.slow)])
def test_volatile_lru_eviction_loses_no_job(serve: Serve, rig_on: RigOn, size: int) -> None:
    server = serve("--maxmemory-policy", "volatile-lru")
    rig = rig_on(server)
    rig.app(APP + ALWAYS_SHORT)
    client = server.client
    used = int(client.info("memory")["used_memory"])
    client.config_set("maxmemory", used + (8 << 20) + size * 1000)
    filler = "x" * 50_000

    def fill() -> None:
        """Write another application's keys, which Redis may evict."""
        for n in range(100):
            client.set(f"other-{n}-{time.monotonic_ns()}", filler, ex=1000)

    fill()
    ids = []
    for first in range(0, size, 250):
        ids += rig.enqueue_many("work" if first % 500 else "fails_first", [()] * 250)
    ids += rig.enqueue_many("work", [()] * 50, delay_ms=500)
    pool = rig.start(n=2, ready=False)

    def completed() -> int:
        fill()
        return rig.stats().totals["completed"]

    while (before := completed()) < len(ids):
        rig.until(lambda: completed() > before, "more jobs complete while other keys are evicted")
    while client.info("stats")["evicted_keys"] < 100:
        fill()
    rig.until_started(rig.enqueue("work"))
    rig.until_counts(done=len(ids) + 1, pending=0, delayed=0, active=0, dead=0)
    assert {entry.job for entry in rig.ledger.ends()} >= set(ids)
    keys = [name.decode().removeprefix(f"{rig.prefix}:") for name in client.scan_iter(f"{rig.prefix}:*")]
    expiring = [name for name in keys if client.pttl(f"{rig.prefix}:{name}") >= 0]
    assert all(":mark:" in name or name.startswith("master:") for name in expiring), expiring
    assert pool.stop() == 0


# -- disconnects, flushed scripts and replicas ------------------------------------------------------------------------


def _killed(server: Server, proxy: Proxy, pool: Pool) -> None:
    server.kill()
    server.start()


def _shut_down(server: Server, proxy: Proxy, pool: Pool) -> None:
    server.client.shutdown(nosave=True)
    server.process.wait(DEADLINE_S)
    server.start()


def _clients_killed(server: Server, proxy: Proxy, pool: Pool) -> None:
    for _ in range(3):
        server.client.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        time.sleep(0.05)


def _unreachable(server: Server, proxy: Proxy, pool: Pool) -> None:
    until(lambda: len(pool.lines("store_back")) == len(pool.lines("store_unavailable")), "earlier outages are over")
    seen = len(pool.lines("store_unavailable"))
    proxy.refusing = True
    proxy.cut_all()
    until(lambda: len(pool.lines("store_unavailable")) > seen, "the outage is logged")
    proxy.refusing = False


@pytest.mark.parametrize("rounds", [1, pytest.param(7, marks=pytest.mark.slow)])
def test_pool_recovers_from_each_kind_of_disconnect_without_a_restart(serve: Serve, rig_on: RigOn, rounds: int) -> None:
    server = serve(*DURABLE)
    rig = rig_on(server)
    rig.app(APP)
    with Proxy(server.port) as proxy:
        pool = rig.start("--lease", "1h", n=2, BATCHQ_URL=proxy.url)
        rig.until_started(rig.enqueue("work"))
        ids = [entry.job for entry in rig.ledger.starts()]
        workers = pool.workers()
        failures = (_killed, _shut_down, _clients_killed, _unreachable) * rounds
        for failure in failures:
            ids += rig.enqueue_many("work", [(0.005,)] * 40)
            rig.until(lambda: len(rig.ledger.ends()) > len(ids) - 38, "the jobs are running")  # noqa: B023
            failure(server, proxy, pool)
            ids.append(rig.enqueue("work"))
            rig.until_started(ids[-1])
        check_each_ran_once(rig, ids)
        stats = rig.until_counts(done=len(ids), active=0, pending=0, delayed=0)
        assert (stats.totals["fenced"], stats.totals["lost"], stats.totals["dead"]) == (0, 0, 0)
        assert (pool.workers(), pool.process.poll()) == (workers, None)
        # Two connections for each of the pool's three processes, and two of this test.
        rig.until(lambda: len(server.client.client_list()) <= 8, "no connection is left over")
        assert len(pool.log().splitlines()) < 10 + 4 * len(failures)
        assert pool.stop() == 0


def test_repeated_script_flushes_do_not_affect_a_pool_or_an_import(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    rig.app(APP + ALWAYS_SHORT)
    pool = rig.start(n=2)
    (rig.folder / "rows.ndjson").write_text("".join(f'{{"n": {n}}}\n' for n in range(1500)))
    command = [sys.executable, "-m", "batchq", "import", "--no-check", "rows.ndjson", "--job", "work"]
    bulk = subprocess.Popen(
        command,
        cwd=rig.folder,
        env=rig.env(),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    flushes = 0
    while bulk.poll() is None or rig.stats().totals["completed"] < 1500:
        server.client.script_flush("ASYNC" if flushes % 2 else "SYNC")
        flushes += 1
        assert pool.process.poll() is None
        time.sleep(0.02)
    assert bulk.returncode == 0, bulk.communicate()
    bulk.communicate()
    starts = rig.ledger.starts()
    assert len({entry.job for entry in starts}) == len(starts) == 1500
    assert {entry.attempt for entry in starts} == {1}
    assert "NOSCRIPT" not in pool.log()
    assert pool.stop() == 0


def test_script_flushed_between_load_and_call_is_reloaded(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    with Proxy(server.port) as proxy, App(proxy.url, prefix=rig.prefix, fallback=None) as app:
        server.client.script_flush()
        loaded = False

        def follows_script_load(frame: bytes, n: int) -> bool:
            nonlocal loaded
            loaded = loaded or b"LOAD" in frame
            return loaded and b"EVALSHA" in frame

        held = proxy.hold(follows_script_load)

        def flush() -> None:
            assert held.caught.wait(DEADLINE_S)
            server.client.script_flush()
            held.release()

        flusher = threading.Thread(target=flush)
        flusher.start()
        assert app.enqueue("work").created
        flusher.join()
    assert held.caught.is_set()
    assert rig.stats().counts["pending"] == 1


def test_jobs_refused_by_a_read_only_replica_are_spooled_and_run_later(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    rig.app(APP)
    env = {"BATCHQ_FALLBACK_EPHEMERAL": "1", "BATCHQ_ENQUEUE_TIMEOUT": "200ms"}
    pool = rig.start(n=2, **env)
    with app_on(rig, fallback_ephemeral=True, enqueue_timeout=0.2) as app:
        refs = [app.enqueue("work") for _ in range(10)]
        server.client.replicaof("127.0.0.1", free_port())
        while not refs[-1].spooled:
            refs.append(app.enqueue("work"))
        spooled = call(rig, "enqueue", "work", **env).ended(0).out.strip()
        rig.until(lambda: pool.lines("store_unavailable"), "the outage is logged")
        server.client.replicaof("NO", "ONE")
        check_each_ran_once(rig, [*(ref.id for ref in refs), spooled])
    rig.until_counts(done=len(refs) + 1, active=0, pending=0)
    rig.until(lambda: pool.lines("store_back"), "the end of the outage is logged")
    assert len(pool.lines("store_unavailable")) == len(pool.lines("store_back")) == 1
    assert pool.stop() == 0


# -- hangs and clock jumps --------------------------------------------------------------------------------------------


def test_jobs_complete_once_when_redis_hangs_for_longer_than_a_lease(serve: Serve, rig_on: RigOn) -> None:
    server = serve("--enable-debug-command", "local")
    rig = rig_on(server)
    rig.app(APP)
    pool = rig.start("--lease", "400ms", "--socket-timeout", "300ms", "--fallback-ephemeral", n=4)
    ids = rig.enqueue_many("work", [(0.2,)] * 28)
    rig.until(lambda: len(rig.ledger.ends()) >= 4, "four jobs have finished")
    freeze(server.pid)
    stopped = time.monotonic()
    # The producer times out and spools its job.
    spooled = (
        call(rig, "enqueue", "work", BATCHQ_FALLBACK_EPHEMERAL="1", BATCHQ_ENQUEUE_TIMEOUT="200ms").ended(0).out.strip()
    )
    rig.until(lambda: time.monotonic() > stopped + 1.2, "three leases have passed")
    os.kill(server.pid, signal.SIGCONT)
    rig.until(lambda: len(rig.ledger.ends()) >= 14, "the pool has resumed")
    server.client.execute_command("DEBUG", "SLEEP", "0.9")
    stats = rig.until_counts(done=len(ids) + 1, active=0, pending=0, delayed=0)
    assert stats.totals["dead"] == 0
    assert {entry.job for entry in rig.ledger.ends()} == {*ids, spooled}
    assert pool.stop() == 0


def test_clock_jumps_under_a_pool_do_not_reap_running_jobs(rig: Rig) -> None:
    rig.app((SERVERS_CLOCK if rig.kind != "spool" else "") + APP)
    clock = WallClock(rig.folder)
    pool = rig.start("--lease", "500ms", n=3, **clock.env())

    def jump_to(seconds: int) -> None:
        if rig.kind == "spool":
            clock.move(seconds)
        else:
            server_of(rig).set(f"{rig.prefix}:clock-offset", seconds * 1_000_000)

    held = [rig.enqueue("blocks") for _ in range(2)]
    for job in held:
        rig.until_started(job)
    delayed = rig.enqueue_many("work", [()] * 30, delay_ms=500_000)
    for seconds in (-600, 0):
        jump_to(seconds)
        stays(
            lambda: rig.stats().totals["lost"] == 0 and len(rig.ledger.starts()) == 2,
            "both workers keep their jobs",
            0.6,
        )
    jump_to(600)
    rig.until(lambda: len(rig.ledger.ends()) == len(delayed), "the delayed jobs have run")
    stays(lambda: rig.stats().totals["lost"] == 0, "both workers keep their jobs", 0.6)
    jump_to(0)
    stays(lambda: rig.stats().totals["lost"] == 0, "both workers keep their jobs", 0.6)
    (rig.folder / "proceed").touch()
    stats = rig.until_counts(done=len(delayed) + 2, active=0, pending=0, delayed=0)
    assert (stats.totals["lost"], stats.totals["fenced"], stats.totals["dead"]) == (0, 0, 0)
    assert sorted(entry.job for entry in rig.ledger.starts()) == sorted([*held, *delayed])
    # Delayed jobs still run after the jumps.
    rig.until_started(rig.enqueue("work", delay_ms=200))
    assert rig.store.jobs("default", State.DEAD).jobs == ()
    assert pool.stop() == 0
