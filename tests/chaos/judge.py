"""Checks that the kills explain the runs that the handlers logged, without relying on batchq."""

import contextlib
import os
import random
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from tests.support.ledger import Entry, Ledger

if TYPE_CHECKING:
    from tests.support.rig import Pool

#: A worker holds at most two prefetches that it has not acknowledged.
MAX_UNACKNOWLEDGED = 2 * 128
#: The tolerance for drift and rounding between the monotonic and the wall clock during a run.
CLOCK_TOLERANCE_NS = 50_000_000


class Kill(NamedTuple):
    """One SIGKILL, with the time just before it and just after."""

    pid: int
    before_ns: int
    after_ns: int


def kill(pid: int) -> Kill | None:
    """Send SIGKILL to the process. Return None if it no longer exists."""
    before = time.monotonic_ns()
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
        return Kill(pid, before, time.monotonic_ns())
    return None


def kill_one(pool: Pool, rng: random.Random) -> Kill | None:
    """Kill a registered worker unless it is the only one. A pool gives up if its workers die while they start."""
    workers = pool.registered("default")
    return kill(rng.choice(workers)) if len(workers) > 1 else None


class Run(NamedTuple):
    """One start of a handler and its end: an entry of kind E (success) or F (planned failure), or None."""

    start: Entry
    end: Entry | None


def runs_of(ledger: Ledger) -> dict[str, list[Run]]:
    """Return the runs of each job, in the order of their starts."""
    ends: dict[tuple[str, int, int], Entry] = {}
    starts: dict[str, list[Entry]] = defaultdict(list)
    for entry in ledger.entries():
        if entry.kind == "S":
            starts[entry.job].append(entry)
        else:
            ends[entry.job, entry.token, entry.pid] = entry
    return {
        job: [Run(entry, ends.get((job, entry.token, entry.pid))) for entry in entries]
        for job, entries in starts.items()
    }


class Charge(NamedTuple):
    """A crash that the store attributes to a job: the worker, and the recorded start of the handler."""

    job: str
    pid: int
    #: Since the epoch, or 0 if it was not recorded.
    started_ms: int


def unseen_starts(ledger: Ledger, charges: Sequence[Charge], kills: Sequence[Kill]) -> int:
    """Count the crashes attributed to jobs whose handler never logged a start. Fail if the worker was in another
    handler, or if the recorded start is not between its last log entry and the kill.
    """
    last = {entry.pid: entry for entry in ledger.entries()}
    killed = {one.pid: one for one in kills}
    epoch_ns = time.time_ns() - time.monotonic_ns()
    unseen = 0
    for charge in charges:
        line = last.get(charge.pid)
        if line is not None and line.job == charge.job:
            continue
        unseen += 1
        assert line is None or line.kind != "S", f"{charge} is charged, but its worker was in the handler of {line}"
        if charge.started_ms:
            after = (line.at_ns if line else 0) + epoch_ns - CLOCK_TOLERANCE_NS
            before = killed[charge.pid].after_ns + epoch_ns + CLOCK_TOLERANCE_NS
            assert after <= charge.started_ms * 1_000_000 <= before, f"{charge} did not start after {line}"
    return unseen


def extra_starts(runs: dict[str, list[Run]], kills: Sequence[Kill]) -> int:
    """Count the repeated starts that follow no planned failure. Fail if no kill of the previous worker explains one."""
    extra: Counter[int] = Counter()
    killed = {one.pid: one for one in kills}
    for job, of_job in runs.items():
        for run, following in pairwise(of_job):
            if run.end is not None and run.end.kind == "F":
                continue
            extra[run.start.pid] += 1
            cut = killed.get(run.start.pid)
            assert cut is not None, (
                f"{job} started again, but its previous worker was not killed: {run}, then {following}"
            )
            assert following.start.at_ns > cut.before_ns, f"{job} began again before the kill: {following}, {cut}"
            assert following.start.token > run.start.token
    assert max(extra.values(), default=0) <= MAX_UNACKNOWLEDGED, extra
    return extra.total()
