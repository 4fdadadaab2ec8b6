"""List, inspect, cancel and resume workflows."""

import heapq
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import islice
from typing import Any

from batchq.client.diagnosis import SAMPLE_SIZE
from batchq.client.jobs import queues_of
from batchq.core.formats.record import summarize
from batchq.core.formats.states import State
from batchq.core.formats.workflows import STEP_BATCH
from batchq.core.reporting.selection import Outline
from batchq.core.storage.store import MAX_JOBS, Store
from batchq.core.util.json import orjson
from batchq.features.workflows import driver, keys
from batchq.features.workflows.fields import (
    ADDED_BY,
    NODE,
    RESULT,
    RETURNED,
    STATUS,
    TEMPLATE,
)
from batchq.features.workflows.graph import Graph
from batchq.features.workflows.record import (
    MAX_DATA_BYTES,
    MAX_STEPS,
    StepState,
    WorkflowRecord,
    WorkflowState,
    map_shape,
)
from batchq.job import ID, Job

_EXPLANATIONS = {
    "dead": "The job died and has since been removed.",
    "cancelled": "The job was cancelled or purged.",
    "missing": "The job is no longer in its queue.",
    "too_many_steps": f"The steps that it added would exceed the limit of {MAX_STEPS:,} per workflow.",
    "results_too_large": f"The results passed to it exceed {MAX_DATA_BYTES >> 20} MiB. Pass references instead.",
}


@dataclass(frozen=True, slots=True)
class WorkflowStats:
    """A snapshot of a workflow."""

    id: str
    queue: str
    """The queue of its first step, where the graph is stored."""
    name: str
    state: WorkflowState
    total: int
    counts: dict[StepState, int]
    """The number of steps in each state."""
    created_ms: int
    ended_ms: int | None

    @property
    def finished(self) -> bool:
        """Whether it is completed, failed or cancelled."""
        return self.state not in ("submitting", "running")

    def as_dict(self) -> dict[str, Any]:
        return asdict(self) | {"finished": self.finished}


@dataclass(frozen=True, slots=True)
class StepInfo:
    """A snapshot of a step."""

    index: int
    id: str
    """The id of its job."""
    job: str
    """The handler's name."""
    queue: str
    state: StepState
    after: list[int]
    """The indexes of the steps that it depends on."""
    added_by: int | None
    """The index of the step that added it while running."""
    job_state: str | None = None
    """The state of its job, if it is enqueued or failed and the job exists."""
    reason: str = ""
    error: str = ""
    """The type and message of its job's last error, or why the step failed without one."""

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)


def find_workflow(store: Store, workflow_id: str, queue: str | None = None) -> WorkflowStats | None:
    """Return the workflow, or None. Without a queue, search all queues."""
    if not ID.fullmatch(workflow_id):
        return None
    for name in queues_of(store, queue):
        if (one := WorkflowRecord(store, name, workflow_id).header()) is not None:
            return WorkflowStats(
                workflow_id, name, one.name, one.state, one.total, one.counts, one.created_ms, one.ended_ms
            )
    return None


def look_up_workflow(store: Store, id_or_key: str, queue: str | None = None) -> WorkflowStats | None:
    """Like `find_workflow`, but also accept an idempotency key."""
    if (stats := find_workflow(store, id_or_key, queue)) is not None:
        return stats
    for name in queues_of(store, queue):
        if (holder := keys.holder_of(keys.key_record(store, name, id_or_key))) is not None:
            return find_workflow(store, holder.id, name)
    return None


def list_workflows(store: Store, queue: str | None = None) -> Iterator[WorkflowStats]:
    """Yield workflows, newest first."""

    def ids(name: str) -> Iterator[tuple[str, str]]:
        page = ["~"]
        while page := store.workflows().ids(name, page[-1], 100):
            yield from ((workflow_id, name) for workflow_id in page)

    for workflow_id, name in heapq.merge(*map(ids, queues_of(store, queue)), reverse=True):
        if stats := find_workflow(store, workflow_id, name):
            yield stats


def list_steps(store: Store, stats: WorkflowStats, *, state: str | None = None, start: int = 0) -> Iterator[StepInfo]:
    """Yield steps in the order in which they were added, from index `start`."""
    for step in read_graph(store, stats, state, start):
        if step.state in ("enqueued", "failed") and (job := store.get(step.queue, step.id)):
            error = Outline.of(job).failure
            yield replace(step, job_state=job.state.value, reason=job.reason or step.reason, error=error)
        else:
            yield replace(step, error=_EXPLANATIONS.get(step.reason, ""))


def read_graph(store: Store, stats: WorkflowStats, state: str | None = None, start: int = 0) -> Iterator[StepInfo]:
    """Yield steps without reading their jobs, and so without `job_state` and `error`."""
    for first in range(max(0, start), stats.total, MAX_JOBS):
        record = WorkflowRecord(store, stats.queue, stats.id, consistent=False)
        page = range(first, min(first + MAX_JOBS, stats.total))
        record.load([STATUS], page)
        chosen = []
        if record.version:
            chosen = [index for index in page if state in (None, record.status(index).state)]
        record.load([NODE, ADDED_BY], chosen)
        if not record.version:
            return
        for index in chosen:
            node, status, job_id = record.node(index), record.status(index), record.job_id(index)
            added_by = record.added_by(index)
            yield StepInfo(
                index, job_id, node.job, node.queue, status.state, node.after, added_by, reason=status.reason
            )


def blocked_after_running(store: Store, stats: WorkflowStats, steps: Sequence[StepInfo]) -> set[int]:
    """Return the indexes of the steps whose own job has completed, but which a step that they added blocks."""
    blocked = [step.index for step in steps if step.state == "blocked"]
    if not blocked:
        return set()
    record = WorkflowRecord(store, stats.queue, stats.id, consistent=False)
    record.load([STATUS], blocked)
    if not record.version:
        return set()
    return {index for index in blocked if record.status(index).has_run}


def sample_steps(store: Store, stats: WorkflowStats) -> list[Job]:
    """Return the jobs of the first few enqueued steps."""
    steps = islice(read_graph(store, stats, "enqueued"), min(SAMPLE_SIZE, stats.counts["enqueued"]))
    return [job for step in steps if (job := store.get(step.queue, step.id))]


def step_jobs(store: Store, stats: WorkflowStats, steps: Sequence[StepInfo]) -> Iterator[Job]:
    """Rebuild the steps' jobs from the workflow's record, which keeps arguments and results after a job is deleted."""
    record = WorkflowRecord(store, stats.queue, stats.id, consistent=False)
    record.load([TEMPLATE, RESULT, RETURNED], [step.index for step in steps])
    for step in steps:
        row, inputs = None, []
        if record.raw(f"{TEMPLATE}{step.index}"):
            template = record.template(step.index)
            row, inputs = template.row.encode(), template.inputs
        fields = summarize(row).fields
        fields.update(job=step.job, batch=f"{STEP_BATCH}{stats.queue}:{stats.id}")
        for key, shape in inputs:
            fields["args" if isinstance(key, int) else "kwargs"][key] = map_shape(shape, "<result of step {}>".format)
        state = State.COMPLETED if step.state == "completed" else State.PENDING
        result = orjson.loads(record.raw(f"{RESULT}{step.index}") or b"null")
        if record.raw(f"{RETURNED}{step.index}")[:1] not in (b"", b'"'):
            result = map_shape(orjson.loads(record.raw(f"{RETURNED}{step.index}")), "<result of step {}>".format)
        yield Job(step.id, step.queue, state=state, attempts=0, priority=0, enqueued_ms=0, result=result, **fields)


def refresh_workflow(store: Store, stats: WorkflowStats) -> WorkflowStats:
    """Apply the changes to its jobs that no master has forwarded yet, such as a requeue."""
    driver.catch_up(store, stats.queue, stats.id)
    return find_workflow(store, stats.id, stats.queue) or stats


def cancel_workflow(store: Store, stats: WorkflowStats) -> bool:
    """Cancel all unfinished steps. Return False if the workflow is neither running nor failed."""
    cancelled = False

    def cancel(graph: Graph) -> None:
        nonlocal cancelled
        if cancelled := graph.header.state in ("running", "failed"):
            graph.header.state, graph.header.ended_ms = "cancelled", store.now_ms()

    driver.run(store, stats.queue, stats.id, cancel)
    return cancelled


def resume_workflow(store: Store, stats: WorkflowStats) -> int:
    """Restart the failed steps and return their number. Steps that exceeded a limit cannot be restarted."""
    stats = refresh_workflow(store, stats)
    if stats.state not in ("running", "failed"):
        return 0
    failed = [step for step in read_graph(store, stats, "failed") if step.reason in ("dead", "cancelled", "missing")]
    job_ids = defaultdict(list)
    for step in failed:
        job_ids[step.queue].append(step.id)
    for queue, ids in job_ids.items():
        are_dead = store.workflows().are_dead(queue, ids)
        store.requeue(queue, [job_id for job_id, is_dead in zip(ids, are_dead, strict=True) if is_dead])
    driver.run(store, stats.queue, stats.id, lambda graph: graph.schedule("resume", (step.index for step in failed)))
    return len(failed)
