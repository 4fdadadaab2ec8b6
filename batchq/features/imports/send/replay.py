"""Makes a repeated import accept the same rows as its earlier runs, whatever the app's functions say now.

A chunk is known only by its number, so one row more or less in a stored chunk would repeat or skip a later row.
"""

from collections.abc import Callable

from batchq.core.storage.store import Store
from batchq.core.util.json import orjson
from batchq.features.imports.readers.rows import Row, UnreadableRow, shorten
from batchq.features.imports.reports.queries import ImportStats, RejectedRow, rejected_lines


class Shifted(Exception):
    """This run cannot cut the chunks that an earlier run has stored."""


def sent_rows(found: ImportStats) -> int:
    """Return the number of rows in the stored chunks. The record can lag, and the batches leave out duplicates."""
    in_batches = sum(batch.total for batch in found.batches if batch.id == found.id)
    return max(found.record.rows - found.record.rejected, in_batches)


class Replay:
    """Compares each row, in the order of the file, with what the earlier runs did with it."""

    def __init__(
        self,
        store: Store,
        found: ImportStats,
        cells_of: Callable[[Row | UnreadableRow], list[str]],
        warn: Callable[[str], None],
    ) -> None:
        self._id = found.id
        self._record = record = found.record
        self._cells_of = cells_of
        self._warn = warn
        self._warned: set[str] = set()
        self._is_done = record.end == "done"
        self._corrected = int(record.corrected, 16)
        self._queues = {queue for queue, _ in record.batches}
        self._recorded = record.rows - record.rejected
        self._sent = sent_rows(found)
        self._accepted = self._in_chunks = 0
        # The pages are read now, because this run writes them again.
        self._rejections = (RejectedRow(*orjson.loads(line)) for line in list(rejected_lines(store, found)))
        self._next = next(self._rejections, None)
        #: The number of rows so far that are valid now, and have already run from the table of failed rows.
        self.skipped_corrections = 0

    def admits(self, row: Row, queue: str) -> bool:
        """Return whether a valid row joins its chunk, which it does not if it has run as a correction.

        Raises ValueError if it must stay rejected, or Shifted.
        """
        if not (self._is_settled() and self._was_rejected(row, is_valid=True)):
            self._check_queue(row, queue)
            self._accepted += 1
            return True
        assert self._next is not None
        if self._is_done and self._corrected >> self._next.number & 1:
            self.skipped_corrections += 1
            self._advance()
            return False
        self._warn_once(
            row,
            "is valid now, but the rows that an earlier run rejected stay rejected. To run them, import the table "
            f"that `batchq imports {self._id} --failed failed.xlsx` writes.",
        )
        raise ValueError(self._next.reason)

    def has_job(self, row: Row, reason: str) -> bool:
        """Return whether a finished import has enqueued a row that the app rejects now. Raises Shifted."""
        if self._was_rejected(row) or self._record.stored < self._record.rejected:
            return False
        if self._is_done:
            return bool(self._sent)
        if self._affects_chunks_of(self._recorded):
            raise Shifted(
                f"an earlier run accepted line {row.line}, which is rejected now: {shorten(reason, 300)}. "
                "Let the app accept that row, and import the file again. It will not run twice"
            )
        if self._affects_chunks_of(self._sent):
            # Releases up to 0.11.0 did not record their last rejections, and their imports must still resume.
            self._warn_once(
                row,
                "is rejected, but an interrupted run may have enqueued it. If the app accepted that row then, this "
                "run skips a later one in its place. In that case, compare the imported rows with the file.",
            )
        return False

    def rejected(self, row: Row | UnreadableRow) -> None:
        if self._was_rejected(row):
            self._advance()

    def check_chunk(self, rows: int) -> None:
        """Raise Shifted if the stored rows end inside the next chunk."""
        start = self._in_chunks
        self._in_chunks += rows
        # A run can stop between the parts of a chunk that is for several queues.
        if len(self._queues) == 1 and not self._is_done and start < self._recorded < start + rows:
            raise Shifted(
                "an earlier run divided the rows into other chunks, so continuing would skip or repeat rows. If the "
                "handler's group, sequence or unique key has changed, restore it and import the file again. "
                "Otherwise use --restart, which enqueues every row again"
            )

    def _affects_chunks_of(self, rows: int) -> bool:
        """Whether the current row can change the chunks of the first accepted rows. The next one ends their last."""
        return rows > 0 and self._accepted <= rows

    def _is_settled(self) -> bool:
        """Whether an earlier rejection of the current row stands."""
        if self._corrected:
            # Corrections refer to the rejected rows by their numbers.
            return True
        if self._is_done:
            # Its batch is closed, even if it has no jobs.
            return True
        if not (self._record.end or self._record.has_final_counts):
            # A killed run may have sent more rows than any count shows.
            return self._sent > 0
        return self._affects_chunks_of(self._sent)

    def _was_rejected(self, row: Row | UnreadableRow, *, is_valid: bool = False) -> bool:
        while self._next is not None and self._next.line < row.line:
            self._advance()
        if self._next is None or self._next.line != row.line:
            return False
        if self._record.kind != "json":
            return True
        # JSON rows can share a line, and the text of a very long one is not stored.
        if not self._next.cells:
            return not is_valid
        return self._next.cells == self._cells_of(row)

    def _advance(self) -> None:
        """Move to the next rejected row with a higher number.

        A run that was killed while it rewrote the pages can leave a row in two of them.
        """
        assert self._next is not None
        number = self._next.number
        self._next = next((one for one in self._rejections if one.number > number), None)

    def _check_queue(self, row: Row, queue: str) -> None:
        if self._accepted < self._recorded and queue not in self._queues:
            raise Shifted(
                f"an earlier run enqueued line {row.line}, but not in the queue {queue}. "
                "To import this file again, its handler must have its earlier queue"
            )

    def _warn_once(self, row: Row, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._warn(f"line {row.line} {text}")
