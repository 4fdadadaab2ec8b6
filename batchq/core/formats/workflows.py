"""What workflows need from a store: a list of events per queue, and records that are updated by compare-and-set.

The stores know nothing about graphs. `batchq.features.workflows` implements those once, for every store.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from batchq.core.util.json import orjson

#: The batch of a step's job is this prefix and `<queue>:<workflow id>`. Such a batch has no record or counters.
STEP_BATCH: Final = "workflow:"
_PARENT: Final = "job="
#: A field in the row of a job that another has invoked.
IS_CHILD: Final = "is_child"
#: Starts the result of a step that added more steps.
FAN_OUT: Final = b"+"
#: A field in the row of a step whose result no other step receives.
RESULT_UNUSED: Final = "result_unused"
#: The field that holds a record's version.
VERSION: Final = "v"
#: The field that has the workflow's name, state and counts.
HEADER: Final = "h"
#: The most workflow events, and the most due workflows, that one poll returns.
POLL_LIMIT: Final = 480
#: The longest time for which masters leave work to the process that has begun it. See lua/lib/handouts.lua.
LEFT_MS: Final = 900
#: A workflow or a parent in which nothing changes looks for lost jobs after this time, which doubles up to the maximum.
AUDIT_MS, MAX_AUDIT_MS = 300_000, 6 * 3_600_000


def workflow_of(batch: str) -> tuple[str, str] | None:
    """Return the queue and id of the workflow that `Job.batch` names, or None if the job is not a step."""
    queue, _, workflow_id = batch.removeprefix(STEP_BATCH).partition(":")
    return (queue, workflow_id) if batch.startswith(STEP_BATCH) and not workflow_id.startswith(_PARENT) else None


def child_batch(queue: str, parent_id: str) -> str:
    """Return the batch of the children that a job has invoked."""
    return f"{STEP_BATCH}{queue}:{_PARENT}{parent_id}"


def parent_of(batch: str) -> tuple[str, str] | None:
    """Return the queue and id of the job that `Job.batch` names, or None if the job is not a child."""
    queue, _, name = batch.removeprefix(STEP_BATCH).partition(":")
    return (queue, name.removeprefix(_PARENT)) if batch.startswith(STEP_BATCH) and name.startswith(_PARENT) else None


def is_running(storage: WorkflowStore, queue: str, workflow_id: str) -> bool:
    """Return False also if the workflow is missing or unreadable, because it then runs nothing."""
    [[header]] = storage.read(queue, [(workflow_id, [HEADER])])
    try:
        return bool(orjson.loads(header)["state"] == "running")
    except ValueError, LookupError, TypeError:
        return False


def is_result_unused(row: bytes) -> bool:
    """Whether this job is a step whose result no other step receives."""
    return orjson.loads(row).get(RESULT_UNUSED) is True


class AddedSteps(Protocol):
    def pack_result(self, result: object, pack: Callable[[object], bytes]) -> bytes: ...


class WorkflowAttempt:
    """Holds the jobs that this attempt has added to its workflow."""

    added: AddedSteps | None = None


class EventEntry(NamedTuple):
    """A workflow event. It is written to the key or table `outbox` atomically with the change that it reports."""

    #: Increases within a queue.
    seq: int
    #: `<seq> <kind> <target> <job id> <data>`. For a step, the kind is completed, dead, cancelled or requeued, the
    #: target is its batch, and the data is its result. For a `callback`, they are its queue and its row.
    text: bytes


class Poll(NamedTuple):
    entries: list[EventEntry]
    #: The ids of the workflows that are due, earliest first.
    due: list[str]
    #: The store returned fewer entries than it could, to limit the size of the reply.
    is_cut: bool = False
    #: Events or workflows were left to another process. Those that remain after LEFT_MS are no longer left out.
    has_left: bool = False
    #: The number of the first event that was left, or 0.
    first_left: int = 0


class WorkflowChange(NamedTuple):
    """An update of a workflow's record."""

    #: The version that the record must have. Empty if it must not exist.
    expected: bytes
    #: The new version. Empty to delete the record.
    version: bytes
    #: An empty value deletes its field.
    fields: Mapping[str, bytes]
    #: When a master should next look at the workflow.
    due_in_ms: int = 0
    #: Wake the queue's masters.
    notify: bool = False
    #: Part of a submission, which is refused by a full store and confirmed like an enqueue.
    is_new: bool = False
    #: Requested by a user, so the spool syncs it to disk.
    sync: bool = False


class RecordVersion(NamedTuple):
    """One version of a workflow's record."""

    queue: str
    workflow_id: str
    version: bytes


class WorkflowStore(Protocol):
    """Every call is safe to repeat, and atomic for each workflow."""

    def poll(self, queue: str, after: int = 0, skip: int = 0, *, share: bool = False) -> Poll:
        """Return the events numbered above `after`, and the due workflows except the first `skip`.

        With `share`, Redis leaves out the events that another such poll has just returned for the first time, and the
        workflows that another process may still be advancing.
        """

    def remove(
        self, queue: str, entries: Sequence[EventEntry], applied_in: Mapping[int, RecordVersion] | None = None
    ) -> int:
        """Remove workflow events, and return how many of them were kept instead.

        `applied_in` has, by an event's number, the record that includes the event. If a failover could undo that
        record but not the removal, a store may keep the event, which the caller must later apply again.
        """

    def read(self, queue: str, reads: Sequence[tuple[str, Sequence[str]]]) -> list[list[bytes]]:
        """Return the named fields of each workflow. Missing ones are empty.

        A store may return only the first ones, to limit the size of the call. A single workflow gets at least two.
        """

    def commit(self, queue: str, changes: Sequence[tuple[str, WorkflowChange]]) -> list[bool]:
        """Change distinct workflows. A record that has another version is left alone, and its result is False."""

    def are_due(self, queue: str, workflow_ids: Sequence[str]) -> list[bool]: ...

    def ids(self, queue: str, before: str, limit: int) -> list[str]:
        """Return the ids that sort below `before`, newest first."""

    def are_dead(self, queue: str, job_ids: Sequence[str]) -> list[bool | None]:
        """Return whether each job is dead, or None if it does not exist."""
