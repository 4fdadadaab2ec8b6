"""Chains and chords on two hosts, while workers are killed and one host is cut off from the store.

The seed decides the canvases and the faults, but not their timing. To try other seeds, set BATCHQ__TEST_SEEDS to a
range such as 0-20.
"""

import random
from contextlib import suppress
from urllib.parse import urlsplit

import psutil
import pytest

from tests.support.celery_site import opened
from tests.support.dependencies import require
from tests.support.proxy import Proxy
from tests.support.seeds import asked_seeds
from tests.support.waiting import until

require("celery")

from celery import chain, chord, exceptions  # noqa: E402

from tests.support.celery_faults import MOMENTS, SOURCE, is_drained, step, undo  # noqa: E402

SEEDS = asked_seeds("0")
FLAGS = ("--lease", "1s", "--max-crashes", "100", "--max-lost", "100")
CANVASES, KILLS = 5, 4


@pytest.fixture(scope="module")
def hosts(servers, tmp_path_factory, starts_processes):
    """The first host runs tasks on threads. The second reaches the store through a proxy."""
    with (
        opened(servers, tmp_path_factory.mktemp("chaos"), SOURCE) as site,
        Proxy(urlsplit(site.app.conf.broker_url).port) as proxy,
        site.pool("-n", "1", "--threads", "-c", "3", *FLAGS) as near,
    ):
        site.env |= {"BATCHQ_URL": proxy.url, "BATCHQ_SPOOL": str(site.folder / "far"), "BATCHQ_ENQUEUE_TIMEOUT": "1s"}
        with site.pool("-n", "2", *FLAGS) as far:
            yield site, proxy, near, far


def workers(site, pool):
    """Return the ids of the pool's registered workers, by their processes."""
    children = {child.pid: child for child in psutil.Process(pool.pid).children()}
    pids = {worker: int(worker.split(".")[-2]) for worker in site.jobs.store.leases("celery").ends}
    return {children[pid]: worker for worker, pid in pids.items() if pid in children}


def draw_step(rng, site, name, task=None, ends=("return",) * 6 + ("retry", "retry elsewhere", "raise")):
    moment = rng.choice(("task", *MOMENTS)) if rng.random() < 0.15 else None
    task = task or rng.choice(("step", "late_step"))
    one = step(site, name, task, end=rng.choice(ends), seconds=rng.random() / 10, kill_at=moment)
    one.freeze()
    return one


def check_step(site, one):
    """Check that the step was sent at most once, and return its runs and its result."""
    runs, result = site.notes(one.kwargs["name"]), site.app.AsyncResult(one.id)
    jobs = {tuple(run["job"]) for run in runs}
    assert len(jobs) <= (2 if one.kwargs["end"] == "retry elsewhere" else 1), (one, runs)
    if one.task == "step":
        assert len(runs) <= (2 if one.kwargs["end"].startswith("retry") else 1), (one, runs)
    return runs, result


def check_end(site, one, result):
    """A step that was sent has succeeded, unless it raises or was cut short without acks_late."""
    allowed = [list] if one.kwargs["end"] != "raise" else [KeyError]
    assert type(result.result) in allowed + [exceptions.WorkerLostError] * (one.task == "step"), (one, result.state)


def check_chain(site, name, steps):
    received = []
    for one in steps:
        runs, result = check_step(site, one)
        assert [run["value"] for run in runs] == [received] * len(runs), (one, runs)
        if received is not None:
            check_end(site, one, result)
            received = [result.result] if result.successful() else None
    undone = {tuple(run["job"]) for run in site.notes(f"{name} undo")}
    assert len(undone) == (received is None), (name, undone)


def check_chord(site, members, body):
    results = [check_step(site, one)[1] for one in members]
    for one, result in zip(members, results, strict=True):
        check_end(site, one, result)
    runs, result = check_step(site, body)
    if all(one.successful() for one in results):
        assert result.successful(), body
        assert [run["value"] for run in runs] == [[[one.result for one in results]]] * len(runs), runs
    else:
        assert (runs, result.state) == ([], "FAILURE"), body


@pytest.mark.parametrize("seed", SEEDS)
def test_each_step_has_one_outcome(hosts, seed):
    site, proxy, near, far = hosts
    rng, chains, chords = random.Random(seed), {}, []
    until(lambda: workers(site, near) and len(workers(site, far)) == 2, "both hosts are running")
    # A task on each worker keeps running while its host is cut off.
    for number in range(5):
        name = f"{seed} held {number}"
        chains[name] = [draw_step(rng, site, f"{name}.{n}") for n in range(2)]
        chains[name][0].kwargs["hold"] = f"{seed} go"
    for number in range(CANVASES):
        name = f"{seed} chain {number}"
        chains[name] = [draw_step(rng, site, f"{name}.{n}") for n in range(4)]
        task = rng.choice(("late_step", "late_step", None))
        members = [draw_step(rng, site, f"{seed} chord {number}.{n}", task, ("return", "retry")) for n in range(6)]
        chords.append((members, draw_step(rng, site, f"{seed} body {number}", "late_step", ("return",))))
    for name, steps in chains.items():
        chain(*steps).on_error(undo(site, f"{name} undo")).delay()
    for members, body in chords:
        chord(members, body).delay()

    until(lambda: all(site.notes(f"{seed} held {number}.0") for number in range(5)), "every worker runs a task")
    cut_off = set(workers(site, far).values())
    proxy.refusing = True
    proxy.cut_all()
    if rng.random() < 0.5:
        site.app.note(f"{seed} go")
    until(lambda: cut_off.isdisjoint(site.jobs.store.leases("celery").ends), "the other host has taken over")
    site.app.note(f"{seed} go")
    proxy.refusing = False

    for _ in range(KILLS):
        target = site.jobs.store.stats("celery").totals["completed"] + rng.randrange(2, 10)
        until(lambda: site.jobs.store.stats("celery").totals["completed"] >= target or is_drained(site), "tasks end")  # noqa: B023
        pool = rng.choice((near, far))
        for process in list(workers(site, pool))[:1]:
            with suppress(psutil.NoSuchProcess):
                process.kill()

    until(lambda: not any((site.folder / "far").rglob("new/*")) and is_drained(site), "the queue is drained")
    for name, steps in chains.items():
        check_chain(site, name, steps)
    for members, body in chords:
        check_chord(site, members, body)
