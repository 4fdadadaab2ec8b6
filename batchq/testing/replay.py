"""Replays a saved job up to its position, to see whether the code fits. No step runs, and no store is changed."""

from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple, cast

from batchq.core.formats.checkpoint import pack_checkpoint
from batchq.core.formats.record import NAMES_FIELD, as_durable, as_step
from batchq.core.formats.states import ResultCode
from batchq.core.formats.steps import Appended, JournalPart, NewSteps, stamp_entry
from batchq.core.jobs.attempt import Prepared
from batchq.core.storage.store import Store
from batchq.core.util.json import orjson
from batchq.errors import StepsMismatch, Yielded
from batchq.features.steps.calls import StepCall
from batchq.features.steps.children import ChildCall
from batchq.features.steps.concurrent import ConcurrentSteps
from batchq.features.steps.journal import Journal, SavedStep, StepKey
from batchq.job import Claim, Job, Outcome, Snoozed, error_fields
from batchq.worker.checkpoints import AttemptTracker, Checkpoints
from batchq.worker.runner import Runner


class Snapshot(NamedTuple):
    """What a replay needs of a job. It also serves as the replay's store."""

    queue: str
    id: str
    row: dict[str, Any]
    cursor: Any
    entries: list[str]
    now_ms: int

    @classmethod
    def of(cls, store: Store, job: Job) -> Snapshot:
        row: dict[str, Any] = {"job": job.job, "typed": job.typed, "args": job.args, "kwargs": job.kwargs}
        if job._names:
            row[NAMES_FIELD] = job._names
        if job._reports_end:
            row = orjson.loads(as_step(orjson.dumps(row)))
        policy = {name: value for name, value in (("group", job.group), ("sequence", job.sequence)) if value}
        row = {"t": job.enqueued_ms} | ({"policy": policy} if policy else {}) | row | job._schedule_fields
        now_ms, entries = store.steps(job.queue, job.id) if job.has_steps else (0, [])
        texts = [entry.decode(errors="replace") for entry in entries]
        return cls(job.queue, job.id, row | {"metadata": job.metadata}, job.cursor, texts, now_ms)

    def steps(self, queue: str, job_id: str, skip: int = 0) -> JournalPart:
        return JournalPart(self.now_ms, [entry.encode() for entry in self.entries[skip:]])

    def checkpoints(self, *_: object) -> list[bytes]:
        return [pack_checkpoint(self.row["t"], orjson.dumps(self.cursor), None, [])]

    def append_steps(self, queue: str, job_id: str, new: NewSteps) -> Appended:
        self.entries.extend(stamp_entry(entry, self.now_ms).decode() for entry in new.entries)
        return Appended(ResultCode.OK, len(self.entries), self.now_ms)

    def checkpoint(self, *_: object) -> ResultCode:
        return ResultCode.OK


class _CheckedSteps(ConcurrentSteps):
    """Ends the attempt at the job's position, or at its first new call."""

    _returned = 0

    def _reserve(self, call: StepCall, *, has_duration: bool = False) -> None:
        super()._reserve(call, has_duration=has_duration)
        raise Yielded

    def _on_unexpected(self, key: StepKey, *, has_duration: bool) -> None:
        raise StepsMismatch(self._describe_mismatch(f"The {key.kind} {key.label!r} is new"))

    def _replay(self, saved: SavedStep, function: Callable[..., Any]) -> Any:
        if saved.state == "failed":
            self._stop_at_position()
        value = super()._replay(saved, function)
        # The handler may use this placeholder after the job's position.
        if self._values.endings and isinstance(ending := self._values.endings[-1], StepsMismatch):
            raise ending
        self._stop_at_position()
        return value

    def _suspend(self, waiting: Collection[SavedStep]) -> None:
        # Acting on a cancellation would cancel the job's children.
        self._writer.journal.cancellation = None
        super()._suspend(waiting)

    def _audit(self, children: Mapping[str, ChildCall]) -> None:
        """Do nothing, because a snapshot does not have the job's children."""

    def _value_of_wait(self, saved: SavedStep) -> Any:
        self._stop_at_position()
        return super()._value_of_wait(saved)

    def _stop_at_position(self) -> None:
        self._returned += 1
        if self._unreached() is None and (not self._is_concurrent or self._returned >= len(self._writer.journal.ends)):
            raise Yielded


def mismatch_of(snapshot: Snapshot, runner: Runner, call: Callable[[Prepared], Outcome]) -> str:
    """Return why the job would not continue where it is, or ""."""
    journal = Journal(snapshot.steps(snapshot.queue, snapshot.id).entries)
    if not (ordered := journal.ordered()):
        return ""
    position = ordered[-1]
    row = as_durable(orjson.dumps(snapshot.row)) or b""
    outcome = runner.preparer.prepare(Claim(snapshot.queue, snapshot.id, 2, row, forgiven=1))
    if isinstance(job := outcome, Prepared):
        tracker = AttemptTracker(Checkpoints(cast("Store", snapshot), lambda: "replay", lambda: False), job)
        tracker._steps = _CheckedSteps(job, tracker)
        runner.bind("replay", lambda _: tracker)
        tracker.close(outcome := call(job))
        if isinstance(ended := job.scratch.ended, Yielded) and not isinstance(ended, StepsMismatch):
            return ""
    if not (error := getattr(outcome, "error", b"")):
        how = "was snoozed" if isinstance(outcome, Snoozed) else "returned"
        return f"The handler {how} before it reached the {position.kind} {position.label!r}, where this job is."
    fields = error_fields(error)
    kind, text = fields["kind"], fields["error"]
    return str(text) if kind == StepsMismatch.__name__ else f"{kind}: {text}"
