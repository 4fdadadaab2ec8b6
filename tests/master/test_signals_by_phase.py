"""Tests for each signal and each kind of crash in each phase of a pool's life."""

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from batchq.master.control import ask
from tests.support.pools import STORES, url_of
from tests.support.proxy import Proxy
from tests.support.rig import opened
from tests.support.servers import Servers
from tests.support.stage import EXIT, PHASES, Stage
from tests.support.waiting import DEADLINE_S

#: Signals after which the master keeps running.
CONTROL_SIGNALS = {
    "HUP": signal.SIGHUP,
    "TTIN": signal.SIGTTIN,
    "TTOU": signal.SIGTTOU,
    "TSTP": signal.SIGTSTP,
    "CONT": signal.SIGCONT,
    "USR1": signal.SIGUSR1,
}
#: Signals that stop the master.
STOP_SIGNALS = {
    "TERM": [signal.SIGTERM],
    "INT": [signal.SIGINT],
    "INT-INT": [signal.SIGINT, signal.SIGINT],
    "QUIT": [signal.SIGQUIT],
}
#: Signals that end a worker.
DEATHS = {"worker-SIGKILL": signal.SIGKILL, "worker-SIGSEGV": signal.SIGSEGV, "worker-exit": EXIT}
MASTER_DEATH = "master-SIGKILL"
EVENTS = (*CONTROL_SIGNALS, *STOP_SIGNALS, *DEATHS, MASTER_DEATH)

#: The cases that run by default. They cover each event and each phase at least once.
DEFAULT_CASES = {
    ("idle", "worker-SIGKILL", "spool"),
    ("in_job", "INT", "spool"),
    ("in_job", "HUP", "redis"),
    ("in_job", "worker-SIGSEGV", "redis"),
    ("in_job", MASTER_DEATH, "spool"),
    ("in_batch", "TERM", "spool"),
    ("in_batch", "worker-exit", "redis"),
    ("in_batch", MASTER_DEATH, "redis"),
    ("settling", "QUIT", "redis"),
    ("settling", "worker-SIGKILL", "redis"),
    ("settling", "TSTP", "redis"),
    ("starting", "HUP", "redis"),
    ("reloading", "INT-INT", "redis"),
    ("reloading", "TTOU", "spool"),
    ("replacing", "TTIN", "redis"),
    ("stopping", "USR1", "redis"),
    ("stopping", "CONT", "spool"),
}


def cases() -> Iterator[object]:
    for kind in STORES:
        for phase in PHASES:
            if kind == "spool" and phase == "settling":
                continue  # A spool has no proxy that could hold an acknowledgement.
            for event in EVENTS:
                case = (phase, event, "spool" if kind == "spool" else "redis")
                marks = [] if case in DEFAULT_CASES else [pytest.mark.slow]
                yield pytest.param(kind, phase, event, marks=marks, id=f"{phase}-{event}-{kind}")


@pytest.mark.slow_variants(
    "in_job-HUP|in_batch-worker-exit|settling-TSTP|settling-QUIT|idle-worker|in_job-INT|in_job-master|reloading-TTOU|stopping-CONT"
)
@pytest.mark.process
@pytest.mark.parametrize(("kind", "phase", "event"), list(cases()))
def test_no_job_is_lost_and_only_interrupted_jobs_run_again(
    kind: str, phase: str, event: str, tmp_path: Path, prefix: str, servers: Servers
) -> None:
    """Only a worker's crash counts as an attempt."""
    url = url_of(kind, tmp_path, servers)
    with opened(tmp_path, kind, url, prefix) as rig:
        proxy = None if kind == "spool" else Proxy(urlsplit(url).port or 0)
        stage = Stage(rig, proxy)
        try:
            stage.enter(phase)
            code = trigger(stage, phase, event)
            finish(stage)
            check_outcome(stage, phase, event, code)
        finally:
            stage.close()
            if proxy is not None:
                proxy.close()


def is_immediate_stop(phase: str, event: str) -> bool:
    """Return whether the master kills its workers without waiting for their jobs."""
    return event in ("QUIT", "INT-INT") or (phase == "stopping" and event in STOP_SIGNALS)


def trigger(stage: Stage, phase: str, event: str) -> int | None:
    """Trigger the event and unblock the handlers. Return the exit code if the pool exits."""
    rig, pool = stage.rig, stage.pool
    if event == MASTER_DEATH:
        pool.send(signal.SIGKILL)
        code = pool.wait()
        rig.until_clean()
        stage.open_all()
        return code
    if is_immediate_stop(phase, event):
        for number in STOP_SIGNALS[event]:
            pool.send(number)
            rig.until(lambda: pool.lines("stopping") or pool.process.poll() is not None, "the pool is stopping")
        code = pool.wait()
        stage.open_all()
        return code
    if event in STOP_SIGNALS:
        pool.send(*STOP_SIGNALS[event])
        rig.until(lambda: pool.lines("stopping"), "the pool is stopping")
        unblock(stage)
        return pool.wait()
    if event in DEATHS:
        os.kill(stage.worker, DEATHS[event])
        rig.until(lambda: pool.lines("worker_died") or send_again(stage, event), "the master has noticed")
        # A call that the worker had in flight is delivered later, in `finish`.
        stage.open_all()
    else:
        seen = len(pool.lines("scoreboard"))
        pool.send(CONTROL_SIGNALS[event])
        # Signals are handled in order, so the reply to this one shows that the previous one was handled.
        pool.send(signal.SIGUSR1)
        rig.until(lambda: len(pool.lines("scoreboard")) > seen, "the master has handled the signal")
        unblock(stage)
    if phase == "stopping":
        return pool.wait()
    check_effect(stage, phase, event)
    return None


def send_again(stage: Stage, event: str) -> None:
    """Repeat the signal, which Python can miss if it arrives just before a blocking call."""
    if DEATHS[event] == EXIT:
        with contextlib.suppress(ProcessLookupError):
            os.kill(stage.worker, EXIT)


def unblock(stage: Stage) -> None:
    stage.open_all()
    if stage.held is not None:
        stage.held.release()


def check_effect(stage: Stage, phase: str, event: str) -> None:
    """Check that the event had its effect and that the pool is still running."""
    rig, pool = stage.rig, stage.pool

    def status() -> dict[str, object]:
        return ask(stage.socket, {"do": "status"}, DEADLINE_S)

    if event == "TSTP":
        rig.until(lambda: status()["state"] == "quiet", "the pool is quiet")
        pool.send(signal.SIGCONT)
    rig.until(lambda: status()["state"] == "running", "the pool is running")
    reloads = (event == "HUP") + (phase in ("reloading", "replacing"))
    # Simultaneous reload requests are merged.
    assert min(1, reloads) <= int(str(status()["reloads"])) <= reloads
    want = max(1, stage.processes + {"TTIN": 1, "TTOU": -1}.get(event, 0))
    rig.until(lambda: len(pool.registered("default")) == len(pool.workers()) == want, f"{want} workers")


def finish(stage: Stage) -> None:
    """Complete all jobs and a few new ones, in a new pool if the first has exited."""
    rig = stage.rig
    stage.others += rig.enqueue_many("gated", [()] * 3)
    if stage.pool.process.poll() is not None:
        stage.start()
    rig.until_counts(done=len(stage.jobs), pending=0, delayed=0, active=0)
    if stage.held is not None:
        # Deliver the dead worker's delayed acknowledgement.
        stage.held.release()
    assert stage.pool.stop() == 0
    rig.until_clean()


def check_outcome(stage: Stage, phase: str, event: str, code: int | None) -> None:
    rig = stage.rig
    died, killed, at_once = event in DEATHS, event == MASTER_DEATH, is_immediate_stop(phase, event)
    attempts = {job: [entry.attempt for entry in rig.ledger.starts(job)] for job in stage.jobs}
    for job in stage.others:
        assert attempts[job] == [1], "a job that was not interrupted must run once"
    for job in stage.running:
        assert attempts[job] == ([1, 2] if died else [1, 1] if killed or at_once else [1])
    # If no handler was running, a crash counts against the last unacknowledged job.
    blamed = stage.finished if died and phase == "settling" else []
    for job in blamed:
        assert attempts[job] == [1, 2]
    for job in set(stage.finished) - set(blamed):
        assert attempts[job] == [1] or (attempts[job] == [1, 1] and (died or killed or at_once))
    for job in stage.jobs:
        tokens = [entry.token for entry in rig.ledger.starts(job)]
        assert tokens == sorted(set(tokens))
        assert rig.ledger.ends(job)[-1].token == tokens[-1]
        assert len(rig.ledger.ends(job)) == (len(tokens) if job in stage.finished else 1)
    totals = rig.stats().totals
    cut = len(stage.running) + len(blamed)
    assert (totals["completed"], totals["enqueued"]) == (len(stage.jobs), len(stage.jobs))
    assert (totals["crashed"], totals["retried"]) == ((cut, cut) if died else (0, 0))
    assert totals["lost"] == (cut if killed else 0)
    assert (totals["dead"], totals["cancelled"], totals["dropped"], totals["fenced"]) == (0, 0, 0, 0)
    assert code == (-signal.SIGKILL if killed else 0 if event in STOP_SIGNALS or phase == "stopping" else None)
    assert not rig.store.leases("default").ends
    assert not list(rig.folder.glob("pool.pid*"))
