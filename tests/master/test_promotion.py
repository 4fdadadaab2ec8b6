"""Tests for the promotion of delayed jobs: order, timing, large backlogs and failures."""

import random
import re
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import redis

from batchq.core.formats.states import State
from batchq.core.storage.store import PROMOTE_LIMIT
from batchq.job import NewJob, new_id, pack_row
from tests.support.pool_commands import all_jobs, key, server_of, stays
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig
from tests.support.servers import free_port
from tests.support.snippets import FULL_PREFETCH, HELD, NO_POLLING, NO_POLLING_FLAGS, SERVERS_CLOCK
from tests.support.waiting import DEADLINE_S, let_pass
from tests.support.wallclock import WallClock

APP = """
@app.job
def work(n=0, seconds=0.0):
    note("S")
    open("order", "a").write(f"{n}\\n")
    time.sleep(seconds)
    note("E")


@app.job(max_attempts=3, backoff=fixed(0.8))
def fails_once():
    note("S")
    if current_job().attempt == 1:
        raise ValueError("once")
    note("E")
"""


def order(rig: Rig) -> list[int]:
    return [int(line) for line in (rig.folder / "order").read_text().split()]


def start_an_hour_later(rig: Rig) -> None:
    """Start a pool with the store's clock moved forward. The app needs SERVERS_CLOCK."""
    clock = WallClock(rig.folder, 3600).env()
    if rig.kind != "spool":
        server_of(rig).set(f"{rig.prefix}:clock-offset", 3600 * 10**6)
    rig.start(**clock)


def test_five_thousand_jobs_due_in_the_same_millisecond_run_in_order(rig: Rig) -> None:
    """That is more than a 12-bit sequence number can distinguish."""
    rig.app(SERVERS_CLOCK + FULL_PREFETCH + APP)
    at_ms = rig.store.now_ms() + 3_600_000
    rows = [pack_row("work", (n,)) for n in range(5000)]
    # The first 3,000 ids sort in reverse order. The generated ones sort in order of creation.
    ids = [f"z{9999 - n}" if n < 3000 else new_id() for n in range(5000)]
    for first in range(0, 5000, 480):
        some = range(first, min(first + 480, 5000))
        rig.store.enqueue("default", [NewJob(ids[n], rows[n], fire_ms=at_ms) for n in some])
    assert rig.stats().counts["delayed"] == 5000
    assert len({job.since_ms for job in all_jobs(rig, State.DELAYED)}) == 1
    start_an_hour_later(rig)
    rig.until_counts(done=5000)
    assert order(rig) == list(range(5000))


def test_no_script_turns_a_score_into_text() -> None:
    """Lua formats numbers with 14 digits, but a score has 16."""
    scripts = sorted(Path("lua").rglob("*.lua"))
    assert len(scripts) > 20
    for path in scripts:
        code = re.sub(r"--.*", "", path.read_text())
        for line in code.splitlines():
            risky = re.search(r"tostring\s*\(|\.\.\s*\w*(?:score|fire|due)\w*|\w*(?:score|fire|due)\w*\s*\.\.", line)
            assert risky is None, f"{path}: {line.strip()}"


@on_redis
def test_jobs_delayed_before_the_master_started_run_on_time(rig: Rig) -> None:
    """Without polling, only the master's first check of the store can tell it when to wake up."""
    rig.app(APP + NO_POLLING)
    before_ns = time.monotonic_ns()
    delays_ms = {rig.enqueue("work", delay_ms=delay_ms): delay_ms for delay_ms in (1, 700, 2500)}
    server_of(rig).delete(key(rig, "timer"))
    rig.start(*NO_POLLING_FLAGS)
    rig.until_counts(done=3)
    for entry in rig.ledger.starts():
        assert (entry.at_ns - before_ns) / 1e6 >= delays_ms[entry.job] - 1


@on_spool
def test_delays_longer_than_the_lease_survive_a_restart_without_duplicate_runs(rig: Rig) -> None:
    rig.app(APP)
    delayed = [rig.enqueue("work", delay_ms=random.randint(1200, 2200)) for _ in range(60)]
    far = [rig.enqueue("work", delay_ms=3_600_000) for _ in range(10)]
    pool = rig.start("--lease", "300ms", n=4)
    retried = rig.enqueue_many("fails_once", [()] * 5)
    rig.until_counts(retried=5)
    assert pool.stop() == 0
    rig.start("--lease", "300ms", n=4)
    stats = rig.until_counts(done=65, active=0)
    assert (stats.totals["lost"], stats.totals["fenced"], stats.counts["delayed"]) == (0, 0, len(far))
    assert sorted(entry.job for entry in rig.ledger.starts()) == sorted(delayed + retried * 2)
    assert {entry.attempt for entry in rig.ledger.starts() if entry.job in delayed} == {1}


def test_due_jobs_run_by_priority_and_then_by_ready_time(rig: Rig) -> None:
    rig.app(SERVERS_CLOCK + APP)
    for n, priority in ((5, -5), (0, 5), (3, 0)):
        rig.store.enqueue("default", [NewJob(new_id(), pack_row("work", (n,)), priority, delay_ms=3_600_000)])
    rig.enqueue_many("work", [(1,), (2,)])
    rig.store.pause("default")
    start_an_hour_later(rig)
    rig.until_counts(pending=5, delayed=0)
    rig.enqueue_many("work", [(4,)])
    rig.store.resume("default")
    rig.until_counts(done=6)
    assert order(rig) == [0, 1, 2, 3, 4, 5]


def _busy_script(rig: Rig) -> Callable[[], None]:
    import threading

    client = server_of(rig)

    def spin() -> None:
        try:
            client.eval("while true do end", 0)
        except Exception:  # noqa: BLE001 - it is killed
            return

    thread = threading.Thread(target=spin, daemon=True)
    thread.start()

    def end() -> None:
        rig.until(lambda: _killed(rig), "the script is killed")
        thread.join(DEADLINE_S)

    return end


def _killed(rig: Rig) -> bool:
    try:
        return bool(server_of(rig).script_kill())
    except redis.ResponseError:
        return False


def _wrong_type(name: str) -> Callable[[Rig], Callable[[], None]]:
    """Return a fault that temporarily replaces a key with one of another type."""

    def begin(rig: Rig) -> Callable[[], None]:
        client, mine = server_of(rig), key(rig, name)
        client.eval(
            "if redis.call('EXISTS', KEYS[1]) == 1 then redis.call('RENAME', KEYS[1], KEYS[1] .. ':kept') end "
            "redis.call('SET', KEYS[1], 'not ours')",
            1,
            mine,
        )

        def end() -> None:
            client.eval(
                "redis.call('DEL', KEYS[1]) "
                "local kept = KEYS[1] .. ':kept' "
                "if redis.call('EXISTS', kept) == 1 then redis.call('RENAME', kept, KEYS[1]) end",
                1,
                mine,
            )

        return end

    return begin


def _config(**values: str) -> Callable[[Rig], Callable[[], None]]:
    def begin(rig: Rig) -> Callable[[], None]:
        client = server_of(rig)
        before = {name.replace("_", "-"): client.config_get(name.replace("_", "-")) for name in values}
        for name, value in values.items():
            client.config_set(name.replace("_", "-"), value)

        def end() -> None:
            for kept in before.values():
                for name, value in kept.items():
                    client.config_set(name, value)

        return end

    return begin


def _replica(rig: Rig) -> Callable[[], None]:
    client = server_of(rig)
    client.replicaof("127.0.0.1", free_port())
    return lambda: client.replicaof("NO", "ONE")


def _kill_clients(rig: Rig) -> Callable[[], None]:
    client = server_of(rig)
    for _ in range(10):
        client.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        time.sleep(0.05)
    return lambda: None


def _hang(rig: Rig) -> Callable[[], None]:
    client = server_of(rig)
    client.execute_command("DEBUG", "SLEEP", "0.8")
    return lambda: None


FAULTS = {
    "hangs": _hang,
    "busy script": _busy_script,
    "out of memory": _config(maxmemory="1"),
    "connections end": _kill_clients,
    "read only": _replica,
    "delayed of another type": _wrong_type("delayed"),
    **{
        f"{name} of another type": _wrong_type(name)
        for name in ("pending", "prioritized", "rows", "attempts", "notes", "leases", "wake", "timer", "meta")
    },
}
#: A fault for workers that run several jobs concurrently.
CONCURRENT_FAULT = "pending of another type, concurrent worker"
FAULTS[CONCURRENT_FAULT] = _wrong_type("pending")
#: The wrong-type faults for these keys are marked slow.
SLOW_KEYS = ("prioritized", "attempts", "notes", "leases", "wake", "timer", "meta")


@pytest.mark.slow_variants("busy|read.only|another|hangs|out of memory")
@pytest.mark.parametrize(
    "fault",
    [pytest.param(name, marks=pytest.mark.slow if name.split(" ")[0] in SLOW_KEYS else ()) for name in FAULTS],
)
def test_promotion_resumes_after_store_errors(
    serve: Callable[..., object], rig_on: Callable[..., Rig], fault: str
) -> None:
    server = serve("--busy-reply-threshold", "50", "--enable-debug-command", "local")
    rig = rig_on(server)
    rig.app(APP)
    flags = ("-c", "4", "--threads") if fault == CONCURRENT_FAULT else ()
    pool = rig.start("--socket-timeout", "1s", *flags, n=2)
    ids = [rig.enqueue("work", delay_ms=delay) for delay in range(300, 800, 25)]
    end = FAULTS[fault](rig)
    stays(lambda: pool.process.poll() is None, "the master lives", 0.9)
    end()
    rig.until(lambda: {entry.job for entry in rig.ledger.ends()} >= set(ids), "all have run")
    if not fault.startswith("meta"):  # This key holds the totals.
        rig.until_counts(done=len(ids), pending=0, delayed=0, active=0)
    assert pool.process.poll() is None
    assert len(pool.log().splitlines()) < 150, "no loop of errors"
    assert pool.stop() == 0


def test_idle_pool_runs_due_jobs_after_its_connections_are_killed(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    redis_rig.start(n=4)
    client = server_of(redis_rig)
    for turn in range(4):
        job = redis_rig.enqueue("work", delay_ms=150)
        if turn % 2:
            for line in client.client_list():
                if int(line["id"]) != client.client_id() and line.get("name") != "pytest":
                    client.client_kill_filter(_id=line["id"])
        redis_rig.until_started(job)
    redis_rig.until_counts(done=4)


@on_redis
def test_large_backlog_is_promoted_in_one_sweep_and_an_urgent_job_overtakes_it(rig: Rig) -> None:
    rig.app(APP + HELD + NO_POLLING)
    size = 3 * PROMOTE_LIMIT
    first = rig.enqueue("held")
    rig.enqueue_many("work", [()] * size, delay_ms=1)
    rig.start(*NO_POLLING_FLAGS)
    rig.until_started(first)
    rig.until_counts(pending=size, delayed=0)
    urgent = rig.enqueue("work", priority=50)
    rig.release()
    rig.until_started(urgent)
    assert rig.ledger.starts()[1].job == urgent


@pytest.mark.parametrize("kills", [2, pytest.param(12, marks=pytest.mark.slow)])
def test_killing_a_master_during_promotion_loses_and_duplicates_no_job(rig: Rig, kills: int) -> None:
    rig.app(APP)
    rng = random.Random(7)
    ids = []
    for _ in range(max(1, kills // 2)):
        rows = [pack_row("work" if rng.random() < 0.9 else "fails_once") for _ in range(400)]
        delays = [rng.randint(500, 500 + 300 * kills) for _ in rows]
        jobs = [NewJob(new_id(), row, 0, delay) for row, delay in zip(rows, delays, strict=True)]
        rig.store.enqueue("default", jobs)
        ids += [job.id for job in jobs]
    rig.start("--lease", "500ms", n=2)
    for _ in range(kills):
        other = rig.start("--lease", "500ms", n=1)
        let_pass(rng.uniform(0, 0.15))
        other.process.kill()
        other.wait()
        rig.stats()
    stats = rig.until_counts(done=len(ids), active=0, delayed=0)
    assert stats.totals["dead"] == 0
    assert {entry.job for entry in rig.ledger.ends()} == set(ids)
    assert stats.totals["lost"] <= kills * 128
