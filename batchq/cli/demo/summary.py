"""Collects the store's counts and the independent counts, and compares them. Prints nothing."""

import sqlite3
import statistics
from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from batchq.app import App
from batchq.cli.demo.plan import NOISY_JOBS, QUIET_TENANTS, Kind, Plan
from batchq.cli.demo.pool import PoolExit
from batchq.cli.demo.receiver import Seen
from batchq.cli.demo.work import ATTEMPTS, TABLE
from batchq.core.formats.states import State, unaccounted
from batchq.job import Job

#: The totals that are shown, in their order.
SHOWN = ("enqueued", "completed", "dead", "retried", "crashed", "reaped")

Totals = dict[str, int]


@dataclass(frozen=True, slots=True)
class SummaryLine:
    """The store's counts for one kind of job."""

    kind: Kind
    counts: Totals
    totals: Totals

    @property
    def missing(self) -> int:
        """The number of jobs that the totals do not account for."""
        return unaccounted(self.counts, self.totals)

    @property
    def standing(self) -> int:
        """Jobs that have not ended."""
        return self.counts["pending"] + self.counts["delayed"] + self.counts["active"]

    @property
    def attempts(self) -> int:
        """The number of attempts whose outcome the store has recorded."""
        return self.totals["completed"] + self.totals["retried"] + self.totals["dead"]


class Check(NamedTuple):
    """Two independent counts of the same thing, which must be equal."""

    what: str
    here: str
    counted: int
    there: str
    expected: int

    @property
    def ok(self) -> bool:
        return self.counted == self.expected

    def __str__(self) -> str:
        sign = "=" if self.ok else "is not"
        return f"{self.what}: {self.counted:,} {self.here} {sign} {self.expected:,} {self.there}"


@dataclass(frozen=True, slots=True)
class DemoSummary:
    """The results of the demo."""

    seed: int
    lines: tuple[SummaryLine, ...]
    checks: tuple[Check, ...]
    #: The number of duplicate webhook deliveries. At-least-once delivery allows them, but they are rare.
    repeated: int
    #: The number of dead jobs by reason.
    reasons: dict[str, int]
    #: How late the delayed jobs were, in ms, sorted.
    late_ms: tuple[int, ...]
    ended: PoolExit
    enqueue_s: float
    #: How many of the noisy tenant's jobs started before the last job of a quiet tenant, if they all ran.
    noisy_first: int | None = None

    @property
    def total(self) -> Totals:
        """The sum over the kinds."""
        return {name: sum(line.totals[name] for line in self.lines) for name in SHOWN}

    @property
    def ended_jobs(self) -> int:
        return self.total["completed"] + self.total["dead"]

    @property
    def jobs_per_s(self) -> float:
        return self.ended_jobs / self.ended.seconds if self.ended.seconds else 0.0

    @property
    def faults(self) -> list[str]:
        """A description of each mismatch or failure. Empty if there are none."""
        out = [str(check) for check in self.checks if not check.ok]
        if self.ended.code is None:
            out.append(f"the workers were not done after {self.ended.seconds:.0f} s")
        elif self.ended.code != 0:
            out.append(f"the workers' master ended with exit code {self.ended.code}")
        return out

    @property
    def ok(self) -> bool:
        return not self.faults

    @property
    def late_median_ms(self) -> float | None:
        return statistics.median(self.late_ms) if self.late_ms else None


def collect(app: App, plan: Plan, folder: Path, seen: Seen, ended: PoolExit, enqueue_s: float) -> DemoSummary:
    """Collect all counts into a summary. Raises StoreUnavailable."""
    lines = read_lines(app.stats(), plan.kinds)
    dead = list(app.jobs(state=State.DEAD))
    reminded = app.jobs(state=State.COMPLETED, queue="delayed")
    return DemoSummary(
        plan.seed,
        lines,
        (*own_checks(plan, lines, dead), *outside_checks(plan, lines, folder, seen), workflow_check(app, plan)),
        seen.accepted.total() - len(seen.accepted),
        dict(sorted(Counter(job.reason for job in dead).items())),
        tuple(sorted(job.result for job in reminded if isinstance(job.result, int))),
        ended,
        enqueue_s,
        _noisy_first(folder),
    )


def read_lines(stats: dict[str, Any], kinds: tuple[Kind, ...]) -> tuple[SummaryLine, ...]:
    """Return one line per kind from `app.stats()`, skipping queues that the store does not know."""
    queues = stats["queues"]
    return tuple(
        SummaryLine(kind, queues[kind.name]["counts"], queues[kind.name]["totals"])
        for kind in kinds
        if kind.name in queues
    )


def own_checks(plan: Plan, lines: tuple[SummaryLine, ...], dead: list[Job]) -> list[Check]:
    """Check the store's counts against each other and against the plan."""
    totals = {name: sum(line.totals[name] for line in lines) for name in SHOWN}
    return [
        Check("accepted", "jobs generated", plan.jobs, "enqueued", totals["enqueued"]),
        Check("ended", "enqueued", totals["enqueued"], "completed or dead", totals["completed"] + totals["dead"]),
        Check("left over", "jobs waiting or running", sum(line.standing for line in lines), "expected", 0),
        Check("balance", "jobs unaccounted for", sum(abs(line.missing) for line in lines), "expected", 0),
        Check("dead jobs", "jobs listed", len(dead), "counted dead", totals["dead"]),
    ]


def outside_checks(plan: Plan, lines: tuple[SummaryLine, ...], folder: Path, seen: Seen) -> list[Check]:
    """Check the store's counts against the table, the webhook server and the log of attempts."""
    of = {line.kind.name: line for line in lines}
    rows, cents = _table(folder)
    signed = Counter(attempt[0] for attempt in _attempts(folder))
    return [
        Check("import", "rows in SQLite", rows, "jobs completed", of["import"].totals["completed"]),
        Check("import", "cents in SQLite", cents, "in the CSV", sum(row[2] for row in plan.rows)),
        Check(
            "webhooks", "events accepted by the server", len(seen.accepted), "done", of["webhooks"].totals["completed"]
        ),
        Check("webhooks", "refused by the server", seen.refused, "retried", of["webhooks"].totals["retried"]),
        Check("webhooks", "requests at the server", seen.requests, "attempts", of["webhooks"].attempts),
        *(Check(name, "attempts signed", signed[name], "settled", line.attempts) for name, line in of.items()),
        Check(
            "crashing",
            "attempts killed their worker",
            signed["crashing"] - of["crashing"].totals["completed"],
            "crashes counted",
            of["crashing"].totals["crashed"],
        ),
    ]


def workflow_check(app: App, plan: Plan) -> Check:
    """Compare the result of the workflow's join with the generated data."""
    flows = [app.get_workflow(one.id) for one in app.workflows() if one.state == "completed"]
    cents = sum(flow.step(1).result() for flow in flows if flow is not None)
    return Check("workflow", "cents in its result", cents, "in the CSV", sum(row[2] for row in plan.rows))


def _table(folder: Path) -> tuple[int, int]:
    """Return the number of rows and the sum of their cents."""
    with closing(sqlite3.connect(folder / TABLE)) as table:
        rows, cents = table.execute("SELECT count(*), coalesce(sum(cents), 0) FROM rows").fetchone()
    return rows, cents


def _attempts(folder: Path) -> list[list[str]]:
    """Return the queue, job id and token of each attempt, in the order in which they began."""
    try:
        return [line.split() for line in (folder / ATTEMPTS).read_text("ascii").splitlines()]
    except FileNotFoundError:
        return []


def _noisy_first(folder: Path) -> int | None:
    started = list(dict.fromkeys(attempt[1] for attempt in _attempts(folder) if attempt[0] == "tenants"))
    if len(started) != NOISY_JOBS + QUIET_TENANTS:
        return None
    # Ids sort in the order of their enqueue.
    return max(map(started.index, sorted(started)[NOISY_JOBS:])) + 1 - QUIET_TENANTS
