"""What is asked of every system: one function a question, each answers figures by name."""

import argparse
import contextlib
import json
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import psutil

from peers import job
from peers.trial import Failed, Note, Trial
from support import rig
from support.payloads import PAYLOADS

Figures = dict[str, float]

WORKERS = 2
#: The most JSON in a backlog of large jobs.
MAX_BACKLOG_BYTES = 200_000_000


def one(trial: Trial, args: argparse.Namespace) -> Figures:
    """One producer, one call after the other."""
    sent = trial.enqueue("one", seconds=args.seconds)
    return {"one_per_s": sent["jobs"] / sent["seconds"]}


def many(trial: Trial, args: argparse.Namespace) -> Figures:
    """One producer in bulk. A system without a bulk call runs a loop of single calls."""
    sent = _fill(trial, args)
    return {"many_per_s": sent["jobs"] / sent["seconds"]}


def aone(trial: Trial, args: argparse.Namespace) -> Figures:
    """One event loop awaits single enqueues: in one task, and then in 100."""
    figures = {}
    for name, tasks in (("aone_per_s", 1), ("aone_100_per_s", 100)):
        limits = ("--jobs", "1000000", "--seconds", str(args.seconds))
        sent = trial.ask("enqueue", "--mode", "tasks", "--tasks", str(tasks), *limits)
        figures[name] = sent["jobs"] / sent["seconds"]
    return figures


def drain(trial: Trial, args: argparse.Namespace) -> Figures:
    """Measure the memory of a backlog in Redis, and then two workers, from the first job to the last."""
    trial.enqueue("one", jobs=1)
    empty = 0 if trial.system.has_spool else trial.memory()
    sent = _fill(trial, args)
    jobs = sent["jobs"] + 1
    figures = {}
    if not trial.system.has_spool:
        figures["bytes_a_job"] = (trial.memory() - empty) / sent["jobs"]
    return figures | _run_backlog(trial, jobs, args)


def drain_large(payload: str, trial: Trial, args: argparse.Namespace) -> Figures:
    """Two workers run no-op jobs that each carry one of PAYLOADS, from the first job to the last."""
    most = min(args.most, MAX_BACKLOG_BYTES // len(json.dumps(PAYLOADS[payload](0))))
    jobs = trial.enqueue("many", seconds=4 * args.seconds, jobs=most, payload=payload)["jobs"]
    return {f"{payload}_{name}": value for name, value in _run_backlog(trial, jobs, args).items()}


def _run_backlog(trial: Trial, jobs: int, args: argparse.Namespace) -> Figures:
    trial.start(WORKERS)
    trial.expect(lambda: trial.count() > 0, "the first job began")
    before, first = trial.spent(), trial.count()
    _wait_for_jobs(trial, jobs, args)
    after, last = trial.spent(), trial.count()
    figures = {"drain_per_s": _rate(trial)}
    if last > first:
        figures["workers_us"] = 1e6 * (after.workers - before.workers) / (last - first)
        if not trial.system.has_spool:
            figures["redis_us"] = 1e6 * (after.redis - before.redis) / (last - first)
        if cpu_s := sum(after) - sum(before):
            figures["jobs_per_cpu_s"] = (last - first) / cpu_s
    return figures


def drain_async(name: str, kind: str, trial: Trial, args: argparse.Namespace) -> Figures:
    """Two workers run an async handler, from the first job to the last."""
    jobs = _fill(trial, args, kind)["jobs"]
    trial.start(WORKERS)
    trial.expect(lambda: trial.count() > 0, "the first job began")
    _wait_for_jobs(trial, jobs, args)
    return {name: _rate(trial)}


def _fill(trial: Trial, args: argparse.Namespace, kind: str = "noop") -> Any:
    """Enqueue in bulk. The fastest systems get a fixed number of jobs, so that slow enqueueing cannot shorten a run."""
    seconds = 60.0 if trial.system.answers("async") else args.seconds
    return trial.enqueue("many", seconds=seconds, jobs=args.most, kind=kind)


def _wait_for_jobs(trial: Trial, jobs: int, args: argparse.Namespace) -> None:
    """The fastest systems run all their jobs, and the others are timed on a part."""
    seconds = 60.0 if trial.system.answers("async") else 2 * args.seconds + 1
    trial.wait(lambda: trial.count() >= jobs, "all jobs ran", seconds)


def _rate(trial: Trial) -> float:
    noted = [note.noted_ns for note in trial.notes()]
    if len(noted) < 2:
        raise Failed(f"{trial.system.name}: only {len(noted)} jobs ran")
    return (len(noted) - 1) / ((max(noted) - min(noted)) / 1e9)


def times(trial: Trial, args: argparse.Namespace) -> Figures:
    """How soon two idle workers begin a job, 5 to 20 ms apart; how late one that was due in 0.2 to 1.2 s begins."""
    trial.start(WORKERS)
    trial.enqueue("one", jobs=20)
    trial.expect(lambda: trial.count() >= 20, "the first 20 jobs ran")
    time.sleep(1.0)  # Idle again: what polls with growing pauses has come to its longest.
    figures: Figures = {}
    for mode, name in (("paced", "pickup"), ("delayed", "late")):
        first = trial.count()
        trial.enqueue(mode, jobs=args.samples)
        last = first + args.samples
        trial.wait(lambda last=last: trial.count() >= last, "they ran", 8.0)
        waited = [(note.noted_ns - note.at_ns) / 1e6 for note in trial.notes(first)]
        if len(waited) < args.samples:
            raise Failed(f"{trial.system.name}: {len(waited)} of {args.samples} {mode} jobs ran within 8 s")
        figures[f"{name}_p50_ms"] = rig.percentile(waited, 0.5)
        figures[f"{name}_p99_ms"] = rig.percentile(waited, 0.99)
    figures["early"] = sum(wait < 0 for wait in waited)
    return figures


def retry(trial: Trial, args: argparse.Namespace) -> Figures:
    """Jobs that fail once and are tried again as soon as the system can: from the first try to the last success."""
    jobs = trial.enqueue("many", jobs=args.failing, kind="fail")["jobs"]
    trial.start(WORKERS)
    trial.expect(lambda: trial.count() > 0, "the first job began")
    trial.wait(lambda: trial.count() >= 2 * jobs, "all jobs went well", 60.0)
    notes = trial.notes()
    good = [note for note in notes if not note.number & job.FAILED]
    if not good:
        raise Failed(f"{trial.system.name}: no job was tried again within 60 s")
    return {"retry_per_s": len(good) / _seconds(notes[0], max(good, key=lambda note: note.noted_ns))}


def heavy(trial: Trial, args: argparse.Namespace) -> Figures:
    """Jobs of 20 ms of pure Python: the time that two workers take, by the time that two cores would."""
    jobs = trial.enqueue("many", jobs=args.heavy, kind="heavy")["jobs"]
    trial.start(WORKERS)
    trial.expect(lambda: trial.count() >= 2 * jobs, "all jobs ran", 20 + 10 * jobs * job.HEAVY_S)
    notes = sorted(trial.notes(), key=lambda note: note.noted_ns)
    return {"heavy": _seconds(notes[0], notes[-1]) / (jobs * job.HEAVY_S / WORKERS)}


def uneven(trial: Trial, args: argparse.Namespace) -> Figures:
    """Two workers run no-op jobs, of which every 25th takes 20 ms of pure Python. Two cores allow 2,500 per second."""
    jobs = trial.enqueue("many", jobs=args.heavy * job.SLOW_EVERY, seconds=2 * args.seconds, kind="uneven")["jobs"]
    trial.start(WORKERS)
    trial.expect(lambda: trial.count() > 0, "the first job began")
    _wait_for_jobs(trial, jobs, args)
    return {"uneven_per_s": _rate(trial)}


def idle(trial: Trial, args: argparse.Namespace) -> Figures:
    """Memory of eight workers, and all that belongs to them, with nothing to do. Shared pages count once."""
    trial.start(8)
    time.sleep(args.settle)
    trial.expect(lambda: len(trial.processes()) >= 8, "eight workers are up")
    total = 0
    for process in trial.processes():
        with contextlib.suppress(psutil.Error):
            info = process.memory_full_info()
            total += getattr(info, "pss", info.rss)
    return {"idle_mib": total / 2**20}


def _seconds(first: Note, last: Note) -> float:
    return (last.noted_ns - first.noted_ns) / 1e9


QUESTIONS: dict[str, Callable[[Trial, argparse.Namespace], Figures]] = {
    "one": one,
    "many": many,
    "aone": aone,
    "drain": drain,
    **{payload: partial(drain_large, payload) for payload in PAYLOADS},
    "async": partial(drain_async, "async_per_s", "noop"),
    "wait": partial(drain_async, "wait_per_s", "wait"),
    "times": times,
    "retry": retry,
    "heavy": heavy,
    "uneven": uneven,
    "idle": idle,
}
