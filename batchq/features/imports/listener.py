"""The interface through which an import reports to the command or to the Python API."""

from batchq.features.imports.send.run import RowCounts
from batchq.job import Job

#: The most rejected rows, and warnings of one kind, that are reported.
MAX_REPORTED = 20
NEW_FEED = (
    "the state folder has no earlier file with this name, handler, group and metadata, so every row is new and "
    "nothing is removed"
)


class ImportListener:
    """Receives an import's progress. Messages are not escaped for terminals."""

    def begin(self, name: str, size: int | None) -> None:
        """Called when an input begins. The size of a stream is None."""

    def progress(self, counts: RowCounts, read: int, *, waits: bool = False) -> None:
        """Called often, with the bytes read so far. `waits` means that the queue is full."""

    def say(self, message: str) -> None:
        """Report a decision or a rejected row."""

    def advise(self, message: str) -> None:
        """Tell the developer how to accept rejected rows. The message quotes no cell."""
        self.say(message)

    def warn(self, message: str) -> None:
        """Report something that may be wrong but does not stop the import."""
        self.say(f"warning: {message}")

    def waiting(self, error: Exception, patience_s: float) -> None:
        """Called when the store is unavailable or full, and will be tried again."""

    def starting_feed(self, file: str) -> None:
        """Called for the first file of a feed, which the caller may take for a later one."""
        self.say(f"{file}: {NEW_FEED}")

    def waiting_for_job(self, file: str, job: Job) -> None:
        """Called when a feed waits for a running job of its last import."""
        self.say(f"{file}: waiting for the running job {job.id} ({job.job}) of the last import, on worker {job.worker}")

    def choose_rows(self, problem: str) -> str | None:
        """Ask which rows of a changed file to enqueue. Return "changed", "all", "stop", or None if unattended."""
