"""Store queries for operators: fast scans of long job lists, and the history of queue statistics."""

from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple, Protocol

from batchq.core.formats.states import State
from batchq.core.reporting.history import Chunk
from batchq.core.reporting.selection import Outline
from batchq.core.storage.sequences import Membership
from batchq.job import Job

#: In a cursor of pending jobs, the text from this character on can reveal a group's name. Without that text, the cursor
#: still works, but its place shifts when jobs leave.
PRIVATE_SUFFIX = "!"


class Backlog(NamedTuple):
    """The ready jobs of a group at one priority, or the jobs that hold a place in a sequence."""

    name: str
    jobs: int
    #: The first of them, and when it was enqueued (0 if unknown).
    first_id: str
    enqueued_ms: int


class Monitor(Protocol):
    def outlines(
        self, queue: str, state: State, cursor: str, limit: int, *, newest_first: bool = False
    ) -> tuple[list[Outline], str]:
        """Return up to `limit` (at most MAX_JOBS) jobs and the next cursor, which is empty after the last page.

        The order and the cursors are those of `Store.jobs`. `newest_first` reverses dead and completed jobs, and the
        cursor "@<ms>" then starts at that time.
        """

    def ids(self, queue: str, state: State) -> list[str]:
        """Return all ids in a state, in the order of `Store.jobs`. This reads no job, and misses none that stays."""

    def outlines_of(self, queue: str, state: State, ids: Sequence[str]) -> list[Outline]:
        """Return up to MAX_JOBS jobs that were in `state`. Ended ones must still be in it. Others may have moved."""

    def read(self, queue: str, ids: Sequence[str], state: State | None = None) -> list[Job]:
        """Return those of the jobs that exist and, if `state` is given, are in that state."""

    def rows(self, queue: str, ids: Sequence[str]) -> list[bytes]:
        """Return the stored text of each job, or empty bytes if it is not available."""

    def results(self, queue: str, ids: Sequence[str]) -> dict[str, bytes]:
        """Return the stored results of those jobs that are completed, without reading their rows."""

    def payloads(self, queue: str) -> Iterator[bytes]:
        """Yield every row, result, journal entry, workflow event and workflow field. None that stays is missed."""

    def waiting(self, queue: str, name: str, limit: int) -> list[str]:
        """Return the ids of the first jobs that wait for a limiter, by priority and then by group."""

    def limiters_of(self, queue: str, ids: Sequence[str]) -> dict[str, str]:
        """Map those of the jobs that wait for a limiter or circuit breaker to its name."""

    def limiters_at(self, queue: str, ranks: Sequence[int]) -> list[str]:
        """Sort the jobs that wait for a limiter by its name, and return the name at each of these ranks that exists."""

    def overridden(self, queue: str) -> list[str]:
        """Return the sorted names of the limiters that have an override. Unlike `Store.gates`, this reads no others."""

    def backlogs(
        self, queue: str, kind: Literal["group", "sequence"], cursor: str, limit: int
    ) -> tuple[list[Backlog], str]:
        """Return up to `limit` (at most MAX_JOBS) backlogs and the next cursor, which is empty after the last page.

        Sequences are in the order of their names, and groups by priority and then by name.
        """

    def halted(self, queue: str, limit: int) -> list[str]:
        """Return the ids of the dead jobs that halt their sequences, oldest first."""

    def memberships(self, queue: str, ids: Sequence[str]) -> dict[str, Membership]:
        """Describe those of the jobs that have a sequence."""

    def samples(self, queue: str, slots: range) -> list[bytes]:
        """Return the history samples in these slots, in any order."""

    def save_sample(self, queue: str, slots: Sequence[int], sample: bytes) -> None:
        """Overwrite these history slots."""

    def replace_sample(self, queue: str, slot: int, old: bytes, new: bytes) -> bool:
        """Overwrite a history slot if its value is `old`, which is empty for an unused slot. Returns whether it was."""

    def run_names(self, queue: str) -> list[str]:
        """Return the names of the chunks of runs, in any order. See `core.reporting.history`."""

    def run_chunks(self, queue: str, names: Sequence[str]) -> list[bytes]:
        """Return these chunks, or empty bytes for one that has been deleted."""

    def add_removals(self, queue: str, chunks: Sequence[Chunk], *, gap_ms: int | None = None) -> None:
        """Store chunks of removals, unless the store is full. `gap_ms` is the time of others that are not recorded.

        This deletes no attempts, because the caller may not know the pools' size limit. The pools apply that limit.
        """

    def run_gaps(self, queue: str) -> dict[str, int]:
        """Map each stream that has lost runs to the time of the newest of them."""

    def trim_runs(self, queue: str) -> bool:
        """Delete some runs that are too old or too many, or any if Redis is full. Returns whether more may be due."""
