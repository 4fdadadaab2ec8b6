"""Write the table and the plot of the peer comparison from saved measurements."""

import statistics
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from peers import plot
from peers.systems import IN_FILES, OURS, SPOOLS

ROOT = Path(__file__).resolve().parents[2]
PLOT = ROOT / "docs" / "peers.svg"


@dataclass(frozen=True, slots=True)
class Figure:
    """One column."""

    name: str
    question: str
    head: str
    #: Decimals that are shown.
    digits: int = 0
    more_is_better: bool = False


FIGURES = (
    Figure("drain_per_s", "drain", "No-op jobs/s", more_is_better=True),
    Figure("push_drain_per_s", "push", "No-op jobs/s with 7 KB", more_is_better=True),
    Figure("async_per_s", "async", "Async no-op jobs/s", more_is_better=True),
    Figure("wait_per_s", "wait", "Async 10 ms jobs/s", more_is_better=True),
    Figure("one_per_s", "one", "Single enqueues/s", more_is_better=True),
    Figure("many_per_s", "many", "Bulk enqueues/s", more_is_better=True),
    Figure("retry_per_s", "retry", "Jobs that fail once, per second", more_is_better=True),
    Figure("uneven_per_s", "uneven", "Jobs/s if every 25th takes 20 ms", more_is_better=True),
    Figure("pickup_p50_ms", "times", "Start latency, p50 ms", 1),
    Figure("pickup_p99_ms", "times", "Start latency, p99 ms", 1),
    Figure("late_p50_ms", "times", "Lateness of delayed jobs, p50 ms", 1),
    Figure("late_p99_ms", "times", "Lateness of delayed jobs, p99 ms", 1),
    Figure("bytes_a_job", "drain", "Redis bytes per pending job"),
    Figure("redis_us", "drain", "Redis CPU per job, µs"),
    Figure("workers_us", "drain", "Worker CPU per job, µs"),
    Figure("heavy", "heavy", "20 ms CPU jobs, time / ideal", 2),
    Figure("idle_mib", "idle", "Eight idle workers, MiB"),
    Figure("aone_per_s", "aone", "Async enqueues/s, one at a time", more_is_better=True),
    Figure("aone_100_per_s", "aone", "Async enqueues/s, 100 at once", more_is_better=True),
)
#: The rows of `by_size`.
SIZES = (
    Figure("jobs_per_cpu_s", "drain", "100 bytes"),
    Figure("prompt_jobs_per_cpu_s", "prompt", "A prompt with `max_tokens`, 800 bytes"),
    Figure("record_jobs_per_cpu_s", "record", "A record with URLs, 850 bytes"),
    Figure("order_jobs_per_cpu_s", "order", "An order, 1.5 KB"),
    Figure("push_jobs_per_cpu_s", "push", "A push event, 7 KB"),
    Figure("pull_request_jobs_per_cpu_s", "pull_request", "A pull request event, 21 KB"),
)

#: A run is discarded if other processes used more than this share of a core.
QUIET_PCT = 30.0
DISQUIET = f"Runs above {QUIET_PCT:.0f} % are discarded; a figure in parentheses had no quieter run"


def values(result: dict[str, Any], system: str, figure: Figure) -> list[float]:
    """Return the figure of each quiet run, or of all runs if none was quiet. See `is_sure`."""
    runs = [run for run in result["runs"].get(system, {}).get(figure.question, []) if figure.name in run]
    return [run[figure.name] for run in runs if is_quiet(run)] or [run[figure.name] for run in runs]


def median(result: dict[str, Any], system: str, figure: Figure) -> float | None:
    found = values(result, system, figure)
    return statistics.median(found) if found else None


def is_quiet(run: dict[str, Any]) -> bool:
    return bool(run.get("others_pct", 0.0) <= QUIET_PCT)


def is_sure(result: dict[str, Any], system: str, figure: Figure) -> bool:
    """Memory does not depend on who else uses the processors; all else is sure where one run was quiet."""
    runs = [run for run in result["runs"].get(system, {}).get(figure.question, []) if figure.name in run]
    return figure.name in ("idle_mib", "bytes_a_job") or any(map(is_quiet, runs))


def column(result: dict[str, Any], figure: Figure) -> dict[str, float]:
    """System -> median, where there is one."""
    found = {name: median(result, name, figure) for name in result["runs"]}
    return {name: value for name, value in found.items() if value is not None}


def label(system: str) -> str:
    return {
        "batchq_minimal": "batchq, minimal history",
        "batchq_spool": "batchq, spool",
        "batchq_spool_unsynced": "batchq, spool not synced",
        "bullmq_node": "BullMQ (Node)",
        "bullmq": "BullMQ (Python)",
        "huey_sqlite": "huey, SQLite",
        "huey_sqlite_unsynced": "huey, SQLite not synced",
    }.get(system, system)


def table(result: dict[str, Any]) -> str:
    """Markdown: a row a system; the best of each column is bold, what was measured in disquiet alone stands in
    parentheses."""
    shown = [figure for figure in FIGURES if column(result, figure)]
    lines = ["| | " + " | ".join(figure.head for figure in shown) + " |", "|---" * (len(shown) + 1) + "|"]
    best = {}
    for figure in shown:
        found = [v for name, v in column(result, figure).items() if v >= 0 and is_sure(result, name, figure)]
        best[figure.name] = (max if figure.more_is_better else min)(found, default=None)
    for system in result["runs"]:
        cells = []
        for figure in shown:
            value = median(result, system, figure)
            text = "-" if value is None else f"{value:,.{figure.digits}f}"
            if value is not None and not is_sure(result, system, figure):
                cells.append(f"({text})")
            else:
                cells.append(f"**{text}**" if value is not None and value == best[figure.name] else text)
        lines.append(f"| {label(system)} | " + " | ".join(cells) + " |")
    return "\n".join(lines)


def ranges(result: dict[str, Any]) -> str:
    """Return a Markdown table with the lowest and highest value of each figure, and its number of runs."""
    names = list(result["runs"])
    lines = [f"| Range (runs) | {' | '.join(map(label, names))} |", "|---" * (len(names) + 1) + "|"]
    per_cpu_second = [replace(size, head=f"{size.head}: jobs per CPU-second") for size in SIZES]
    for figure in (*FIGURES, *per_cpu_second):
        if column(result, figure):
            cells = [_range(values(result, name, figure), figure.digits) for name in names]
            lines.append(f"| {figure.head} | {' | '.join(cells)} |")
    return "\n".join(lines)


def _range(found: list[float], digits: int) -> str:
    if not found:
        return "-"
    return f"{min(found):,.{digits}f} to {max(found):,.{digits}f} ({len(found)})"


def ratios(result: dict[str, Any]) -> str:
    """Markdown: batchq on Redis against the best of the others, figure by figure; its spools against those in files."""
    lines = ["| | batchq | Best other | Ratio |", "|---|---|---|---|"]
    for figure in FIGURES:
        found = column(result, figure)
        found = {name: value for name, value in found.items() if is_sure(result, name, figure)}
        pairs = [("batchq", [name for name, value in found.items() if name not in OURS + IN_FILES and value > 0])]
        if figure.name in ("drain_per_s", "one_per_s", "many_per_s"):
            pairs += [(ours, [theirs]) for ours, theirs in zip(SPOOLS, IN_FILES, strict=True)]
        for ours, others in pairs:
            others = [name for name in others if name in found]
            if ours not in found or not others:
                continue
            best = (max if figure.more_is_better else min)(others, key=found.__getitem__)
            mine, theirs = (f"{found[name]:,.{figure.digits}f}" for name in (ours, best))
            head = figure.head if ours == "batchq" else f"{figure.head}, {label(ours).partition(', ')[2]}"
            lines.append(f"| {head} | {mine} | {theirs} ({label(best)}) | {found[ours] / found[best]:.2f} |")
    return "\n".join(lines)


def by_size(result: dict[str, Any]) -> str:
    """Return a Markdown table that compares batchq on Redis with the best other system, for each size of job."""
    head = ["| Jobs per CPU-second of the workers and Redis | batchq | Best other | Ratio |", "|---|---|---|---|"]
    lines = []
    for figure in SIZES:
        found = column(result, figure)
        others = [name for name in found if name not in OURS + IN_FILES]
        if "batchq" not in found or not others:
            continue
        best = max(others, key=found.__getitem__)
        ratio = f"{found['batchq'] / found[best]:.2f}"
        if not (is_sure(result, "batchq", figure) and is_sure(result, best, figure)):
            ratio = f"({ratio})"
        lines.append(f"| {figure.head} | {found['batchq']:,.0f} | {found[best]:,.0f} ({label(best)}) | {ratio} |")
    return "\n".join(head + lines) if lines else ""


def origin(result: dict[str, Any]) -> str:
    """Where and when."""
    most = max(rounds(result, name) for name in result["runs"])
    return f"{result['date']}, {result['machine']}, Python {result['python']}, {result['server']}; " + (
        f"median of up to {most} rounds" if most > 1 else "one round"
    )


def rounds(result: dict[str, Any], system: str) -> int:
    return max(map(len, result["runs"].get(system, {}).values()), default=0)


def details(result: dict[str, Any]) -> str:
    """What was run, and how."""
    lines = []
    for name, told in result["systems"].items():
        versions = ", ".join(f"{package} {version}" for package, version in told.get("versions", {}).items())
        by: dict[str, list[str]] = {}
        for question, configuration in told["asked"].items():
            if question in result["runs"].get(name, {}):
                by.setdefault(told["about"][configuration], []).append(question)
        how = "; ".join(f"{about} ({', '.join(asked)})" if len(by) > 1 else about for about, asked in by.items())
        heading = f"**{label(name)}**{f' ({versions})' if versions else ''}"
        lines.append(f"- {heading}: {how}. {told['note']} Rounds: {rounds(result, name)}.")
        if "left_out" in told:
            lines[-1] = f"- **{label(name)}**: left out: {told['left_out']}"
        errors = {run["error"] for runs in result["runs"].get(name, {}).values() for run in runs if "error" in run}
        lines += [f"  - {' '.join(error.split())[:200]}" for error in sorted(errors)]
    return "\n".join(lines)


def used_by_others(result: dict[str, Any]) -> str:
    used = [run.get("others_pct") for asked in result["runs"].values() for runs in asked.values() for run in runs]
    found = [value for value in used if value is not None]
    if not found:
        return ""
    return f"Other processes used {statistics.median(found):.0f} % of a core (median), {max(found):.0f} % at most."


def publish(result: dict[str, Any], path: Path) -> None:
    """Write the tables to `path`. Also write the plot, if the results have all its figures."""
    head = f"# batchq compared with other job queues\n\n{origin(result)}. {used_by_others(result)} {DISQUIET}.\n"
    note = "There are two workers, and Redis has no persistence. Unless stated, a job has about 100 bytes of JSON.\n"
    parts = [head + note, table(result), ranges(result), ratios(result), by_size(result), details(result)]
    path.write_text("\n\n".join(part.rstrip() for part in parts if part) + "\n")
    panels = _panels(result)
    if all(panel.bars for panel in panels):
        PLOT.write_text(plot.panels(panels, origin(result)))


def _panels(result: dict[str, Any]) -> list[plot.Panel]:
    chosen = ("drain_per_s", "push_drain_per_s", "pickup_p99_ms", "late_p99_ms", "bytes_a_job", "idle_mib")
    made = []
    for figure in FIGURES:
        if figure.name in chosen:
            # Jobs that ran early are not late by less than nothing.
            found = {name: value for name, value in column(result, figure).items() if value >= 0}
            ranked = sorted(found.items(), key=lambda item: item[1], reverse=figure.more_is_better)
            bars = [plot.Bar(label(name), value, name.startswith("batchq")) for name, value in ranked]
            made.append(plot.Panel(figure.head, bars, figure.digits))
    return made
