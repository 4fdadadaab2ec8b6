"""Prints the demo's summary, as a table with checks or as JSON."""

from collections.abc import Iterator
from typing import Any

from batchq.cli.demo.plan import NOISY_JOBS
from batchq.cli.demo.summary import SHOWN, DemoSummary
from batchq.cli.demo.workspace import Workspace
from batchq.cli.exits import say
from batchq.cli.output import Column, OutputTable, json_line, write


def as_json(found: DemoSummary, place: Workspace) -> None:
    """Print the summary as one JSON object. `ok` matches the exit code."""
    json_line(
        {
            "ok": found.ok,
            "seed": found.seed,
            "store": place.shown,
            "kept": place.kept,
            "enqueue_s": round(found.enqueue_s, 3),
            "drain_s": round(found.ended.seconds, 3),
            "jobs_per_s": round(found.jobs_per_s, 1),
            "kinds": {line.kind.name: _kind(line.totals) for line in found.lines},
            "total": found.total,
            "unaccounted": sum(abs(line.missing) for line in found.lines),
            "checks": [check._asdict() | {"ok": check.ok} for check in found.checks],
            "webhooks_repeated": found.repeated,
            "reasons": found.reasons,
            "late_ms": {"median": found.late_median_ms, "max": max(found.late_ms, default=None)},
            "noisy_first": found.noisy_first,
            "faults": found.faults,
        }
    )
    if found.ended.log:
        say(found.ended.log)


def _kind(totals: dict[str, int]) -> dict[str, Any]:
    return {name: totals[name] for name in SHOWN}


def as_text(found: DemoSummary, place: Workspace) -> None:
    """Print the table, the checks and suggested next steps."""
    write("\n")
    table = OutputTable(Column("kind"), Column("jobs that"), *(Column(name, right=True) for name in SHOWN))
    table.page(
        [
            *((line.kind.name, line.kind.what, *(f"{line.totals[name]:,}" for name in SHOWN)) for line in found.lines),
            ("all", "", *(f"{found.total[name]:,}" for name in SHOWN)),
        ]
    )
    write("\n" + "\n".join(_remarks(found)) + "\n\n")
    for check in found.checks:
        write(f"{'ok  ' if check.ok else 'FAIL'} {check}\n")
    write("\n")
    if found.ok:
        write("All totals match.\n")
    else:
        say("\n".join(["batchq demo: these totals do not match:", *(f"  {fault}" for fault in found.faults)]))
        if found.ended.log:
            say(f"End of the worker log:\n{found.ended.log}")
    write("\n" + "\n".join(_next_steps(place)) + "\n")
    write("To watch jobs and an import in a browser, run `batchq demo --dashboard`. It needs the dashboard extra.\n")


def _remarks(found: DemoSummary) -> Iterator[str]:
    yield (
        f"{found.ended_jobs:,} jobs in {found.ended.seconds:.1f} s, {found.jobs_per_s:,.0f} per second, including "
        "waits for retries and delays."
    )
    if found.reasons:
        yield f"Dead jobs: {', '.join((f'{count} {reason}' for reason, count in found.reasons.items()))}."
    if found.late_median_ms is not None:
        yield (
            f"Delayed jobs started a median of {found.late_median_ms:.0f} ms late, and at most {max(found.late_ms)} ms."
        )
    if found.noisy_first is not None:
        yield f"Behind a noisy tenant's {NOISY_JOBS} jobs, the other tenants waited for only {found.noisy_first}."
    if found.repeated:
        yield f"{found.repeated} webhooks were accepted twice, which at-least-once delivery allows."


def _next_steps(place: Workspace) -> Iterator[str]:
    if place.kept is None:
        yield (
            "Next: `batchq demo --keep` keeps the store for inspection, and `batchq start --help` shows how to run "
            "your app."
        )
        return
    yield "The store was kept. To explore it:"
    yield f"  cd {place.kept}"
    if place.shell_settings:
        yield f"  unset {' '.join(sorted(place.shell_settings))}"
    yield "  batchq status"
    yield "  batchq jobs --state dead"
    yield "  batchq show ID"
    yield "  batchq requeue --all && batchq start --burst"
    yield f"  rm -r {place.kept}" + (f"    # and the keys {place.prefix}:* in Redis" if place.on_redis else "")
