"""Enqueues the jobs of a feed's import: first the removals, and then the rows."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain

from batchq.core.storage.chunks import chunked, row_size
from batchq.features.feeds.update import FeedUpdate
from batchq.features.imports.convert.build import Build
from batchq.features.imports.readers.rows import Row, UnreadableRow
from batchq.features.imports.send.packs import Packer
from batchq.features.imports.send.part import InputRun
from batchq.features.imports.send.run import ChunkSender, RowCounts
from batchq.features.imports.stored.state import random_stream_id


@dataclass
class FeedRun(InputRun):
    update: FeedUpdate = field(kw_only=True)
    queue: str = field(kw_only=True)

    def _run(
        self,
        rows: Iterator[Row | UnreadableRow],
        build: Build,
        sender: ChunkSender,
        packer: Packer | None,
        *,
        strict: bool,
    ) -> tuple[str, str]:
        self.update.settle_again()
        self._send_removals(sender)
        end, problem = super()._run(rows, build, sender, packer, strict=strict)
        if end == "done":
            self.update.compare_rejected()
        self.update.records.commit()
        if self.tracker is not None:
            self.tracker.record.first_keys = self.update.first_keys()
            self.tracker.before_close = partial(self.update.finish, self.summary)
        if end == "done":
            sender.counts.earlier -= self.update.rows.copies
            sender.counts.duplicates += self.update.rows.copies
        return end, problem

    def _rows_to_run(self, rows: Iterator[Row | UnreadableRow]) -> Iterator[Row | UnreadableRow]:
        # The whole file has been read, and `rows` lacks the unchanged ones.
        return self._counting_left_out(rows) if self.update.rows.leaves_rows_out else rows

    def _counting_left_out(self, rows: Iterator[Row | UnreadableRow]) -> Iterator[Row | UnreadableRow]:
        for row in chain(rows, [None]):
            count = self.update.rows.left_out - self._unchanged
            self.summary.counts.earlier += count
            self._unchanged += count
            # This shows that a rejected row above them is not at the end of the table.
            self._line += count
            if row is not None:
                yield row

    def _send_removals(self, rows_sender: ChunkSender) -> None:
        """Enqueue the removals into the import's batch. They come first, because rows may need their unique values."""
        sender = replace(rows_sender, stream_id=random_stream_id(), counts=RowCounts())
        for jobs in chunked(self.update.removals(), row_size):
            sender.send([(len(job.row), 0, self.queue, job, (), 0) for job in jobs])
            sender.finish()

    def remember(self, row: Row | UnreadableRow, *, is_rejected: bool) -> int:
        if is_rejected:
            self.update.reject(row)
            self.summary.feed = self.update.counts()
        return super().remember(row, is_rejected=is_rejected)

    def sending(self, queues: list[str]) -> None:
        # The batch's total shows how far an import came only if the key file knows which rows were rejected.
        self.update.records.commit()
        super().sending(queues)

    def _record_progress(self) -> None:
        super()._record_progress()
        if self.tracker is not None:
            self.tracker.record.feed = self.summary.feed
            self.tracker.record.postponed = self.update.postponed
