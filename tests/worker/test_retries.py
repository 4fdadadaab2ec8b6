"""Retries: what counts as an attempt, the limits of backoff, and job options that are zero."""

import os
import signal
import statistics
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from batchq.backoff import exponential, full_jitter
from batchq.core.formats.states import State
from batchq.errors import ConfigError
from tests.support.pool_commands import all_jobs, app_on, call, gaps_s, key, server_of
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig
from tests.support.servers import Server
from tests.support.snippets import time_limits_after
from tests.support.waiting import DEADLINE_S

APP = """
import ctypes

LIMIT = dict(max_attempts=3, backoff=fixed(0.05))


def failing(kind):
    if kind == "raises":
        raise ValueError("no")
    if kind == "times out":
        note("T")
        time.sleep(3600)
    if kind == "exits":
        os._exit(1)
    if kind == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if kind == "base":
        raise KeyboardInterrupt
    if kind == "leaves":
        sys.exit("bye")


@app.job(result=True, batch_claim=False, **LIMIT)
def mixed(kinds):
    note("S")
    return failing(kinds[min(current_job().attempt, len(kinds)) - 1])


@app.job(max_attempts=2, backoff=exponential(0.5, jitter=0.2), result=True)
def spread():
    note("S")
    if current_job().attempt == 1:
        raise ValueError("first")
    note("E")


@app.job(max_attempts=2, backoff=exponential(10_000, cap=2000, jitter=0.5))
def capped():
    raise ValueError("no")


@app.job(max_attempts=3, backoff=fixed(0.05))
def snoozes(after, times):
    note("S")
    if len(open(os.environ["LEDGER"]).read().split(current_job().id)) - 1 <= times:
        raise Snooze(float(after))
    note("E")


@app.job(max_attempts=3, backoff=fixed(0.05))
def waits_for_file(proceed):
    note("S")
    while not os.path.exists(proceed):
        time.sleep(0.01)
    note("E")


@app.job(backoff=exponential(1.0, cap=2000))
def often():
    raise ValueError("no")


@app.job
def work():
    note("S")
    note("E")
"""

KINDS = ("raises", "times out", "exits", "killed", "base", "leaves")


@on_redis
def test_every_kind_of_failure_uses_one_attempt(rig: Rig) -> None:
    rig.app(APP + time_limits_after("T"))
    mixes = [[KINDS[(first + step) % len(KINDS)] for step in range(3)] for first in range(len(KINDS))]
    jobs = {rig.enqueue("mixed", kinds, timeout_ms=100 if "times out" in kinds else None): kinds for kinds in mixes}
    pool = rig.start("--grace", "500ms", n=3, ready=False)
    rig.until_counts(dead=len(jobs))
    for job, kinds in jobs.items():
        assert [entry.attempt for entry in rig.ledger.starts(job)] == [1, 2, 3], kinds
        dead = rig.job(job)
        reason = {"times out": "timed_out", "exits": "crashed", "killed": "crashed"}.get(kinds[-1], "max_attempts")
        assert (dead.reason, dead.attempt) == (reason, 3), kinds
    assert pool.stop() == 0


@on_spool
def test_graceful_stops_use_no_attempt(rig: Rig) -> None:
    rig.app(APP)
    job = rig.enqueue("waits_for_file", "proceed")
    for turn in range(2):
        pool = rig.start("--shutdown-timeout", "100ms", "--grace", "100ms")
        rig.until_started(job, turn + 1)
        assert pool.stop() == 0
    pool = rig.start()
    worker = rig.until_started(job, 3)
    os.kill(worker, signal.SIGTERM)
    (rig.folder / "proceed").touch()
    rig.until_counts(done=1)
    rig.until(lambda: pool.workers() not in ([], [worker]), "the worker is replaced")
    assert pool.stop() == 0
    assert {entry.attempt for entry in rig.ledger.entries(job=job)} == {1}
    stats = rig.stats()
    assert (stats.totals["completed"], stats.totals["retried"], stats.totals["crashed"]) == (1, 0, 0)


@on_spool
def test_retry_delay_has_jitter_and_is_never_cut_short(rig: Rig) -> None:
    rig.app(APP)
    ids = rig.enqueue_many("spread", [()] * 50)
    rig.start(n=2)
    rig.until_counts(done=len(ids))
    delays_ms = {job: rig.job(job).errors[0]["delay_ms"] for job in ids}
    assert min(delays_ms.values()) >= 400
    assert statistics.stdev(delays_ms.values()) > 20
    for job, delay_ms in delays_ms.items():
        # The store's clock counts whole milliseconds.
        assert gaps_s(rig.ledger.starts(job))[0] * 1000 >= delay_ms - 1
    for attempt in (1, 2, 5, 30):
        policy = exponential(1.0, cap=60, jitter=0.2)
        low, high = policy.range_ms(attempt)
        drawn = [policy.delay_ms(attempt) for _ in range(10_000)]
        assert low <= min(drawn) <= max(drawn) <= high
        assert abs(statistics.mean(drawn) - (low + high) / 2) < 0.01 * high


@on_spool
def test_delays_at_the_cap_are_spread_by_jitter(rig: Rig) -> None:
    rig.app(APP)
    ids = rig.enqueue_many("capped", [()] * 400)
    rig.start(n=2)
    rig.until_counts(delayed=len(ids))
    due = [job.since_ms for job in all_jobs(rig, State.DELAYED)]
    assert statistics.stdev(due) >= 0.1 * 2_000_000
    assert max(Counter(at // 50_000 for at in due).values()) <= 0.1 * len(due)


@pytest.mark.parametrize("base", [0, 0.1, 1, 10, 1e6])
def test_backoff_stays_within_its_cap_for_any_attempt_number(base: float) -> None:
    for policy in (
        exponential(base, cap=300, jitter=0.2),
        exponential(base, cap=300),
        full_jitter(exponential(base, cap=300)),
    ):
        for attempt in range(1, 5001):
            delay = policy.delay_ms(attempt)
            assert 0 <= delay <= 300_000 * 1.2
            assert base or delay == 0


def test_job_with_thousands_of_failures_is_delayed_by_the_cap(redis_rig: Rig) -> None:
    rig = redis_rig
    rig.app(APP)
    jobs = {rig.enqueue("often", max_attempts=10**7): failed for failed in (1022, 1023, 1024, 1025, 3999, 10**6)}
    server_of(rig).hset(key(rig, "attempts"), mapping=jobs)
    before = rig.store.now_ms()
    rig.start()
    rig.until_counts(delayed=len(jobs), retried=len(jobs))
    now = rig.store.now_ms()
    for job, failed in jobs.items():
        assert rig.job(job).attempt == failed + 1
        assert before + 2_000_000 * 0.8 <= rig.job(job).since_ms <= now + 2_000_000 * 1.2 + 1


RECONNECTING_CLIENT = """
import sys
from batchq.stores.redis.transport.connect import Links
from batchq.stores.redis.store import RedisStore

waits = []


def sleep(self, seconds):
    waits.append(seconds)
    if len(waits) == 1100:
        print("tried", max(waits), min(waits), flush=True)
    if len(waits) > 1100:
        time.sleep(0.01)


import time
Links._sleep = sleep
print("back", RedisStore(sys.argv[1], prefix="x", patience_s=None).now_ms())
"""


def test_client_reconnects_after_more_than_1024_attempts(serve: Callable[..., Server], tmp_path: Path) -> None:
    """After 1,024 attempts, 2 ** attempts overflows a float."""
    server = serve()
    server.kill()
    command = [sys.executable, "-c", RECONNECTING_CLIENT, server.url]
    process = subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    tried, most, least = process.stdout.readline().split()
    assert (tried, 0 <= float(least) <= float(most) <= 2.0) == ("tried", True)
    server.start()
    assert process.communicate(timeout=DEADLINE_S)[0].startswith("back ")
    assert process.returncode == 0


@on_spool
def test_snooze_uses_no_attempt_and_lasts_at_least_100_ms(rig: Rig) -> None:
    rig.app(APP)
    jobs = {after: rig.enqueue("snoozes", str(after), 4) for after in (0.0, -1.0, 0.2)}
    rig.run_burst()
    for after, job in jobs.items():
        starts = rig.ledger.starts(job)
        assert [entry.attempt for entry in starts] == [1] * 5
        assert min(gaps_s(starts)) >= max(0.1, after)


def test_non_finite_snooze_fails_and_a_huge_snooze_is_clamped(rig: Rig) -> None:
    rig.app(APP)
    invalid = [rig.enqueue("snoozes", after, 1) for after in ("nan", "inf", "-inf")]
    distant = [rig.enqueue("snoozes", after, 1) for after in ("1e300", "315360000")]
    rig.start()
    rig.until_counts(done=3, delayed=2)
    for job in invalid:
        assert [entry.attempt for entry in rig.ledger.starts(job)] == [1, 2]
    for job in distant:
        assert rig.store.now_ms() + 86_400_000 < rig.job(job).since_ms <= 2**41 - 1


@on_spool
def test_zero_job_options_are_kept_or_refused(rig: Rig) -> None:
    rig.app(APP.replace("max_attempts=3, backoff=fixed(0.05)", "max_attempts=15, backoff=fixed(0)"))
    with app_on(rig) as app:
        later = app.call("work").options(delay=60, priority=7)
        job = later.options(delay=0, priority=0).enqueue()
        assert (rig.job(job.id).state, rig.job(job.id).priority) == (State.PENDING, 0)
        for wrong in ({"max_attempts": 0}, {"timeout": 0}, {"result": 0}):
            with pytest.raises(ConfigError, match=next(iter(wrong))):
                app.call("work").options(**wrong)  # type: ignore[arg-type]
    failing = rig.enqueue("mixed", ["raises"])
    rig.start()
    rig.until_counts(done=1, dead=1)
    # With the default backoff, this would have taken hours.
    assert len(rig.ledger.starts(failing)) == 15
    for option, value in (("--max-attempts", "0"), ("--priority", "-0"), ("--in", "0")):
        ran = call(rig, "enqueue", "work", option, value)
        assert ran.code == (2 if option == "--max-attempts" else 0), (option, ran)
