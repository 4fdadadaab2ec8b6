"""`batchq workflows` and `batchq workflow`."""

import time
from collections.abc import Sequence
from itertools import groupby, islice
from typing import NoReturn

import click

from batchq.cli.exits import DONE, FAILED, Failed, flush, say
from batchq.cli.output import Column, OutputTable, clean, fields, json_line, on_terminal, shorten, span, when, write
from batchq.cli.params import (
    note_unknown_queue,
    open_app,
    single_option,
    takes_json,
    takes_limit,
    takes_queue,
    takes_store,
)
from batchq.cli.status import takes_interval
from batchq.client.diagnosis import Diagnosis
from batchq.client.polling import OutageTolerance
from batchq.client.wait_reasons import explain_waits
from batchq.core.storage.store import Store
from batchq.features.workflows.api import StepInfo, Workflow, WorkflowStats
from batchq.features.workflows.queries import sample_steps

_CAUSES = {
    "rate": "rate limit",
    "concurrency": "concurrency limit",
    "circuit": "open circuit",
    "paused": "queue paused",
    "retry": "retry",
    "sleep": "sleeps",
    "signal": "waits for a signal",
    "unknown_handler": "unknown handler",
    "bad_arguments": "bad arguments",
    "changed_steps": "changed steps",
}


@click.command("workflows")
@takes_queue
@takes_limit(100)
@takes_json
@takes_store
def workflows(queue: str | None, limit: int, as_json: bool, url: str | None, prefix: str | None) -> None:
    """List workflows, newest first.

    A workflow belongs to the queue of its first step. --json prints one object per line.

    \b
    batchq workflows --limit 10
    """
    with open_app(url, prefix) as app:
        note_unknown_queue(app, queue)
        now_ms = app.store.now_ms()
        found = list(islice(app.workflows(queue), limit or None))
    if as_json:
        for one in found:
            json_line(one.as_dict(), indent=False)
    elif found:
        names = Column("ID", fixed=True), Column("NAME"), Column("QUEUE", optional=1), Column("STATE", fixed=True)
        numbers = (Column(name, right=True) for name in ("STEPS", "DONE", "FAILED", "AGE"))
        OutputTable(*names, *numbers).page(_summary(one, now_ms) for one in found)
    flush()
    if not found:
        say("batchq: No workflows found.")


def _summary(stats: WorkflowStats, now_ms: int) -> list[str]:
    numbers = stats.total, stats.counts["completed"], stats.counts["failed"]
    return [stats.id, stats.name, stats.queue, stats.state, *map(str, numbers), span(now_ms - stats.created_ms)]


@click.command("workflow")
@click.argument("workflow_id", metavar="ID")
@takes_queue
@single_option("-s", "--state", metavar="STATE", help="Show only steps in this state, such as failed or enqueued.")
@takes_limit(50, "Show at most this many steps; 0 for all.")
@click.option("-w", "--watch", is_flag=True, help="Update until it ends. Exit with 1 unless it completes.")
@takes_interval("1s", "Interval for --watch.")
@click.option("--resume", is_flag=True, help="Restart its failed steps.")
@click.option("--cancel", is_flag=True, help="Cancel all its unfinished steps.")
@takes_json
@takes_store
def workflow(
    workflow_id: str,
    queue: str | None,
    state: str | None,
    limit: int,
    watch: bool,
    every_ms: int,
    resume: bool,
    cancel: bool,
    as_json: bool,
    url: str | None,
    prefix: str | None,
) -> int:
    """Show a workflow's steps and their dependencies, or resume or cancel it.

    The job of step N has the id ID.N. --json prints one object, or one per change with --watch.

    \b
    batchq workflow ID --watch
    batchq workflow ID --resume
    """
    if resume and cancel:
        raise click.UsageError("Use either --resume or --cancel.")
    with open_app(url, prefix) as app:
        if (flow := app.get_workflow(workflow_id, queue)) is None:
            say(f"batchq: error: Workflow {clean(workflow_id):.200} not found. `batchq workflows` lists them.")
            raise Failed
        # Reject an invalid --state before changing anything.
        flow.steps(state)
        if resume and not flow.resume():
            _fail_without_steps(flow, "resume")
        if cancel and not flow.cancel():
            _fail_without_steps(flow, "cancel")
        shown = None
        diagnosis = Diagnosis(
            app.producer,
            flow.progress().queue,
            lambda: sample_steps(app.store, stats),
            warn=lambda finding: say(f"batchq: {finding.text}"),
        )
        tolerance = OutageTolerance(app.producer.clock)
        while True:
            with tolerance.poll():
                stats, steps = flow.progress(), list(islice(flow.steps(state), limit or None))
                if (stats, steps) != shown:
                    shown = stats, steps
                    _show(app.store, flow, stats, steps, as_json=as_json, watch=watch)
                if not watch or stats.finished:
                    break
                diagnosis.warn_if_due()
            time.sleep(every_ms / 1000)
    _note_omitted_steps(stats, state, len(steps), limit)
    return FAILED if watch and stats.state != "completed" else DONE


def _fail_without_steps(flow: Workflow, verb: str) -> NoReturn:
    say(f"batchq: error: Workflow {flow.id} is {flow.progress().state} and has no steps to {verb}.")
    raise Failed


def _note_omitted_steps(stats: WorkflowStats, state: str | None, shown: int, limit: int) -> None:
    total = next((count for name, count in stats.counts.items() if name == state), stats.total)
    if 0 < limit < total:
        say(f"batchq: Showing {shown} of {total} steps. Use --limit 0 for all.")


def _show(
    store: Store, flow: Workflow, stats: WorkflowStats, steps: list[StepInfo], *, as_json: bool, watch: bool
) -> None:
    failures = list(islice(flow.steps("failed"), min(10, stats.counts["failed"])))
    counts = _describe_counts(stats)
    if as_json:
        lists = {"steps": [one.as_dict() for one in steps], "failures": [one.as_dict() for one in failures]}
        json_line(stats.as_dict() | lists, indent=not watch)
    elif watch and not stats.finished and not on_terminal():
        write(f"{stats.state}: {counts}\n")
    else:
        if watch and on_terminal():
            write("", control="\x1b[H\x1b[J")
        if steps:
            columns = Column("JOB"), Column("QUEUE", optional=1), Column("STATE", fixed=True), Column("AFTER")
            waits = _causes(store, steps)
            OutputTable(Column("STEP", right=True), *columns).page(_row(step, waits.get(step.id)) for step in steps)
            write("\n")
        facts = [("id", stats.id), ("name", stats.name), ("state", stats.state), ("steps", counts)]
        facts.append(("created", when(stats.created_ms)))
        if stats.ended_ms is not None:
            facts.append(("took", span(stats.ended_ms - stats.created_ms)))
        fields(facts + [("failed", f"{one.job} ({one.id}): {shorten(one.error, 200)}") for one in failures])
    flush()


def _describe_counts(stats: WorkflowStats) -> str:
    parts = [f"{count} {name}" for name, count in stats.counts.items() if count]
    return ", ".join(parts) or "none"


def _causes(store: Store, steps: Sequence[StepInfo]) -> dict[str, str]:
    """Return why the steps' jobs wait, by id, if the cause is worth naming."""
    waiting = (step for step in steps if step.job_state in ("pending", "delayed"))
    jobs = [job for step in waiting if (job := store.get(step.queue, step.id))]
    causes = {}
    for job, wait in zip(jobs, explain_waits(store, jobs), strict=True):
        if wait and wait.cause in _CAUSES:
            causes[job.id] = _CAUSES[wait.cause]
    return causes


def _row(step: StepInfo, cause: str | None) -> list[str]:
    after = _ranges(step.after) + ("" if step.added_by is None else f" (added by {step.added_by})")
    state = step.job_state if step.state == "enqueued" and step.job_state else step.state
    return [str(step.index), step.job, step.queue, f"{state} ({cause})" if cause else state, after]


def _ranges(indexes: Sequence[int]) -> str:
    """Format [0, 1, 2, 5] as `0-2, 5`."""
    runs = ([index for _, index in run] for _, run in groupby(enumerate(indexes), lambda pair: pair[1] - pair[0]))
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
