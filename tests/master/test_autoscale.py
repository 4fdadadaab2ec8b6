"""Tests for autoscaling with `-n MIN:MAX`."""

import signal

import pytest

from batchq import App, ConfigError
from batchq.core.settings.config import load
from batchq.master.tasks.autoscale import SHRINK_CHECKS, Load, Trend, decide
from tests.support.pools import on_spool


def sizes(workers, loads, low=2, high=16):
    """Return the number of workers after each check."""
    trend, found = Trend(), []
    for running, waiting in loads:
        workers, trend = decide(workers, low, high, Load(min(running, workers), waiting), trend)
        found.append(workers)
    return found


def test_a_backlog_doubles_the_pool_up_to_its_maximum():
    assert sizes(2, [(99, 1000)] * 6, high=12) == [2, 4, 8, 12, 12, 12]


def test_the_pool_grows_only_by_what_the_waiting_jobs_need():
    assert sizes(8, [(8, 3), (8, 3), (11, 0), (11, 0)]) == [8, 11, 11, 11]


def test_jobs_that_wait_at_single_checks_add_no_workers():
    assert set(sizes(2, [(2, 50), (2, 0)] * 10)) == {2}


@pytest.mark.parametrize(("running", "expected"), [(0, [8, 4, 2, 2, 2]), (5, [10, 7, 6, 5, 5])])
def test_spare_workers_are_halved_until_the_load_or_the_minimum_is_reached(running, expected):
    found = sizes(16, [(running, 0)] * 5 * SHRINK_CHECKS)
    assert set(found[: SHRINK_CHECKS - 1]) == {16}
    assert found[SHRINK_CHECKS - 1 :: SHRINK_CHECKS] == expected


def test_the_pool_keeps_the_workers_of_a_recurring_peak():
    loads = ([(0, 0)] * (SHRINK_CHECKS // 2) + [(6, 0)]) * 20
    assert sizes(16, loads)[-1] == min(sizes(16, loads)) == 6


def test_a_size_that_was_set_by_a_signal_returns_to_the_range():
    assert [sizes(workers, [(0, 0)])[0] for workers in (1, 5, 17)] == [2, 5, 16]


def test_every_configuration_source_accepts_a_range(tmp_path):
    (tmp_path / "pyproject.toml").write_text('[tool.batchq]\nprocesses = "3:5"\n')
    settings = load(environ={}, cwd=tmp_path)
    assert settings.process_bounds == (3, 5)
    assert settings.effective()[0][:2] == ("processes", "3:5")
    assert load(environ={"BATCHQ_PROCESSES": "2:16"}, cwd=tmp_path).process_bounds == (2, 16)
    assert App("memory:", processes="1:256").settings.process_bounds == (1, 256)
    assert [load({"processes": text}, environ={}, cwd=tmp_path).processes for text in ("4", "4:4")] == [4, 4]


@pytest.mark.parametrize("text", ["16:2", "0:4", "2:257", "2:", ":4", "1:2:3", "a:b", "-1:4"])
def test_an_invalid_range_is_refused(text):
    with pytest.raises(ConfigError, match=r"not a valid range from 1 to 256 \(from -n\); use MIN:MAX"):
        load({"processes": text})


APP = """
from batchq.master.tasks import autoscale

def decide(*args, original=autoscale.decide):
    may_shrink = os.path.exists(os.path.join(os.path.dirname(os.environ["LEDGER"]), "shrink"))
    autoscale.SHRINK_CHECKS = 2 if may_shrink else 10**9
    return original(*args)

autoscale.CHECK_S, autoscale.decide = 0.02, decide

@app.job(limit=1)
def limited():
    pass

@app.job
def work(name):
    note("S")
    hold(name)
"""


@on_spool
def test_a_pool_grows_for_runnable_jobs_keeps_its_size_in_a_reload_and_retires_idle_workers(rig):
    rig.app(APP)
    rig.enqueue_many("work", [("never",)] * 50, queue="paused")
    rig.store.pause("paused")
    rig.store.trip("default", "limited", 3_600_000)
    rig.enqueue_many("limited", [()] * 20)
    # Let a pool of a fixed size find out that these jobs must wait.
    rig.run_burst("--burst=ready", "-q", "default")
    rig.until_counts(pending=0, delayed=20)

    pool = rig.start("-n", "1:8", "-q", "default", "-q", "paused")
    rig.until_started(rig.enqueue("work", "first"))
    rig.until_started(rig.enqueue("work", "first"))
    last = rig.enqueue("work", "last")
    youngest = rig.until_started(last)
    assert pool.lines("resized") == ["resized processes=2", "resized processes=3"]

    rig.release("first")
    rig.release("shrink")
    rig.until(lambda: pool.workers() == [youngest], "only the busy worker is left")
    (rig.folder / "shrink").unlink()
    for job_id in rig.enqueue_many("work", [("last",)] * 2):
        rig.until_started(job_id)
    pool.send(signal.SIGHUP)
    [line] = rig.until(lambda: pool.lines("took_over"), "the master has reloaded")
    assert "processes=3 autoscale=1:8" in line
    rig.release("last")
    rig.until_counts(done=5)
    rig.release("shrink")
    rig.until(lambda: len(pool.workers()) == 1, "the pool has shrunk again")
    assert len(rig.ledger.starts(last)) == 1


SLOW_REPLACEMENT = """
@app.on_worker_start
def connect():
    if os.path.exists("crashed"):
        hold()


@app.job
def crash():
    open("crashed", "w").close()
    os._exit(1)


from batchq.master.tasks import autoscale

decide = autoscale.decide
autoscale.decide = lambda *args: open("checked", "w").close() or decide(*args)
"""


@on_spool
def test_pool_grows_while_a_replacement_boots(rig):
    rig.app(SLOW_REPLACEMENT)
    pool = rig.start("-n", "1:2")
    rig.until(lambda: [one for one in rig.store.masters() if one["workers"]], "the first worker is up")
    (rig.folder / "checked").unlink(missing_ok=True)
    rig.until((rig.folder / "checked").exists, "the autoscaler has seen it")
    rig.enqueue("crash")
    rig.until_counts(crashed=1)
    rig.enqueue_many("crash", [()] * 5)
    assert rig.until(lambda: pool.lines("resized"), "the pool grows") == ["resized processes=2"]
