"""Schedules in real pools."""

import signal

from batchq import State
from batchq.features.schedules.queries import list_schedules, pause_schedule
from tests.support.operations import pages
from tests.support.pools import on_redis, on_spool
from tests.support.proxy import Proxy

APP = """
@app.job(result=True)
def beat(version):
    return [round(current_job().scheduled_at.timestamp() * 1000), version]

app.schedule(beat, every=0.1, args=["old"])
"""


def results(rig):
    return sorted({job.id: job.result for job in pages(rig.store, State.COMPLETED, queue="default")}.values())


def wait_for_runs(rig):
    before = rig.stats().totals["completed"]
    rig.until(lambda: rig.stats().totals["completed"] >= before + 3, "three more runs")


def test_each_tick_runs_once_while_masters_are_killed(rig):
    rig.app(APP)
    # The masters that are killed serve another queue, so that no job has to wait for a lease to expire.
    others = [rig.start("-q", "other", queue="other") for _ in range(2)]
    rig.until(lambda: rig.stats().counts["pending"], "a run")
    rig.start()
    for pool in others:
        wait_for_runs(rig)
        pool.stop(signal.SIGKILL)
    wait_for_runs(rig)
    pause_schedule(rig.store, "beat")
    [info] = list_schedules(rig.store)
    rig.until_counts(done=info.runs, enqueued=info.runs)
    ticks = [tick for tick, _ in results(rig)]
    assert len(set(ticks)) == len(ticks) == info.runs
    assert set(ticks) <= set(range(info.last_ms, 0, -100)[: info.runs + info.missed])


@on_redis
def test_ticks_are_missed_during_an_outage(rig, servers):
    rig.app(APP)
    with Proxy(servers.get(rig.kind).port) as proxy:
        pool = rig.start("--socket-timeout", "1s", BATCHQ_URL=proxy.url)
        wait_for_runs(rig)
        outages, [before] = len(pool.lines("store_unavailable")), list_schedules(rig.store)
        proxy.silent = True
        rig.until(lambda: len(pool.lines("store_unavailable")) > outages, "the outage")
        proxy.silent = False
        rig.until(lambda: list_schedules(rig.store)[0].missed >= before.missed + 4, "missed ticks")
        wait_for_runs(rig)
        pool.stop()
    assert pool.lines("ticks_missed")
    ticks = [tick for tick, _ in results(rig)]
    assert len(set(ticks)) == len(ticks)


@on_spool
def test_burst_runs_no_schedules_and_a_reload_without_preload_replaces_the_definition(rig):
    rig.app(APP)
    rig.run_burst()
    assert list_schedules(rig.store) == []
    pool = rig.start("--no-preload")
    wait_for_runs(rig)
    rig.app(APP.replace("old", "new"))
    pool.send(signal.SIGHUP)
    rig.until(lambda: results(rig)[-1][1] == "new", "the new definition")
    wait_for_runs(rig)
    versions = [version for _, version in results(rig)]
    assert versions == sorted(versions, reverse=True)


@on_spool
def test_outcomes_are_recorded_for_slow_crashing_and_expiring_runs_without_the_history(rig):
    rig.app("""
@app.job
def slow():
    time.sleep(0.05)

@app.job(max_attempts=1)
def crash():
    os._exit(9)

app.schedule(slow, every=0.2, overlap=False)
app.schedule(crash, every=0.2, overlap=False)
app.schedule(slow.options(queue="full", expires=0.1), name="expiring", every=0.2)
""")
    rig.store.pause("full")
    rig.start("--history", "off", "-q", "default", "-q", "full")

    def schedules_with_two_outcomes():
        found = {one.name: one for one in list_schedules(rig.store)}
        return len(found) == 3 and all(len(one.outcomes) >= 2 for one in found.values()) and found

    found = rig.until(schedules_with_two_outcomes, "two outcomes of each schedule")
    assert {name: (one.outcomes[-1].outcome, one.failing) for name, one in found.items()} == {
        "slow": ("completed", False),
        "crash": ("dead", True),
        "expiring": ("dead", True),
    }
    assert found["slow"].last_duration_ms >= 50
