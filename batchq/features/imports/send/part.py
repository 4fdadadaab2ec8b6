"""The run of one input. It passes each event to the user, the state file, the rejects file and the store's record."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from batchq.client.producer import Producer
from batchq.core.storage.store import MAX_JOBS
from batchq.core.util.text import abridge
from batchq.core.values.cells import Amounts
from batchq.errors import ConfigError, Snooze, StoreError
from batchq.features.imports.convert.build import Build
from batchq.features.imports.corrections.digests import CORRECTED, ENQUEUED, REJECTED, DigestWriter, digest_of
from batchq.features.imports.corrections.original import Outcomes
from batchq.features.imports.corrections.spellings import save_spellings
from batchq.features.imports.listener import MAX_REPORTED, ImportListener
from batchq.features.imports.open.opener import Input
from batchq.features.imports.readers.rows import REASON_MAX, Row, Unreadable, UnreadableRow
from batchq.features.imports.readers.source import InputSource
from batchq.features.imports.reports.queries import FeedCounts
from batchq.features.imports.reports.rejects import Rejects
from batchq.features.imports.reports.tracker import Cancelled, ImportTracker, cells_of, describe
from batchq.features.imports.send.backpressure import Backpressure
from batchq.features.imports.send.footers import Footer, LastRejected, find_footers
from batchq.features.imports.send.holds import Holds
from batchq.features.imports.send.packs import Packer
from batchq.features.imports.send.replay import Replay, Shifted
from batchq.features.imports.send.run import ChunkSender, RowCounts, Stopped, run
from batchq.features.imports.stored.state import LockedState


@dataclass(slots=True)
class InputSummary:
    """The result for one input. It is filled in during the run, so that it is also right after an error."""

    file: str = ""
    counts: RowCounts = field(default_factory=RowCounts)
    #: "" before the first row. Then done, strict, unreadable, changed, cancelled, interrupted or failed.
    end: str = ""
    #: Why the run stopped, for the ends that are not caused by an exception.
    problem: str = ""
    #: The queue and id of its record, if the store has one.
    record: tuple[str, str] | None = None
    #: The path of the rejects file, if it has rows.
    rejects: str | None = None
    bytes: int = 0
    seconds: float = 0.0
    #: Whether the same command would continue it.
    can_resume: bool = False
    #: In a dry run, the first jobs with their `line`, `queue`, `job`, `args` and `kwargs`.
    first_jobs: list[dict[str, Any]] = field(default_factory=list)
    #: For a table of failed rows whose edits are all in the store now, its SHA-256.
    report_sha256: str = ""
    #: The rejected rows that have been corrected in a table of failed rows.
    corrected: int = 0
    #: Set for an import with `key`.
    feed: FeedCounts | None = None
    #: In a dry run of a feed, the arguments of the first calls of `on_removed`.
    first_removals: list[dict[str, Any]] = field(default_factory=list)
    #: The rows that `only_changed` has left out although their jobs are dead.
    skipped_dead: int = 0
    #: The warnings for the person who uploaded the file.
    warnings: list[str] = field(default_factory=list)
    #: The warnings for the programmer.
    mistakes: list[str] = field(default_factory=list)
    #: In a dry run, a sentence for the operator if the real run would resume, correct or refuse.
    prediction: str = ""
    #: Whether the state file describes this import. Until then, a restart has not replaced the earlier one.
    has_state: bool = False
    #: Whether an earlier run of this import has read the whole file. An attempt of the running job does not count.
    was_finished: bool = False
    #: Whether no row was read, because only the handler's annotations have changed since that run.
    is_skipped: bool = False


@dataclass(slots=True)
class InputRun:
    """Runs one input, and observes its `ChunkSender`."""

    input: Input
    summary: InputSummary
    listener: ImportListener
    #: None in a dry run.
    producer: Producer | None
    #: Shared by the inputs of a session: the totals of each queue when its import began.
    baseline: dict[str, dict[str, int]]
    backpressure: Backpressure
    tracker: ImportTracker | None = None
    locked: LockedState | None = None
    rejects: Rejects | None = None
    holds: Holds | None = None
    digests: DigestWriter | None = None
    #: Set if an earlier run has a record.
    replay: Replay | None = None
    #: Set if only the changed rows are enqueued.
    outcomes: Outcomes | None = None
    #: Called once with the queue and id of the record, which is then created before the first row is read.
    on_begun: Callable[[tuple[str, str]], None] | None = None
    #: The line of the current row, and its outcome if it is rejected.
    _line: int = 0
    _rejection: int = REJECTED
    _line_above_rejected: int = 0
    _last_rejected: LastRejected = field(default_factory=LastRejected)
    _unchanged: int = 0
    _has_reported_full: bool = False

    @property
    def source(self) -> InputSource:
        return self.input.source

    def run(
        self,
        rows: Iterator[Row | UnreadableRow],
        build: Build,
        sender: ChunkSender,
        queue: str,
        packer: Packer | None,
        *,
        strict: bool,
    ) -> None:
        """Import the rows and fill in the summary. `queue` holds the record of an import without jobs."""
        summary, began = self.summary, time.monotonic()
        self.listener.begin(self.source.shown, self.source.size)
        summary.end = "failed"
        try:
            try:
                if self.on_begun is not None and not sender.has_envelopes:
                    sender.retry_store_call(lambda: self._begin([queue]))
                summary.end, summary.problem = self._run(rows, build, sender, packer, strict=strict)
                sender.retry_store_call(lambda: self._finish(queue))
            except ConfigError:
                # A cancelled import's batch refuses further jobs.
                if self.tracker is not None:
                    self.tracker.check_record()
                raise
        except Cancelled:
            summary.end, summary.problem = "cancelled", "the import was cancelled"
        except BaseException as error:
            summary.end = "interrupted" if isinstance(error, KeyboardInterrupt) else "failed"
            if not isinstance(error, StoreError):
                with suppress(StoreError, Cancelled):
                    self._finish(queue, "snoozed" if isinstance(error, Snooze) else "stopped")
            raise
        finally:
            self._record_end(began)

    def _record_end(self, began: float) -> None:
        """Write the end of the run to the state file, and complete the summary. `began` is by the monotonic clock."""
        summary, counts = self.summary, self.summary.counts
        if self.locked is not None:
            summary.has_state = self.locked.state.sent
            has_jobs = bool(counts.enqueued or counts.earlier)
            self.locked.end(finished=summary.end == "done", rejected=counts.rejected, has_jobs=has_jobs)
        if self.tracker is not None and self.tracker.record.batches:
            summary.record = self.tracker.record.batches[0]
        if self.rejects is not None and counts.rejected:
            summary.rejects = self.rejects.path
        summary.bytes = self.source.read
        summary.seconds = time.monotonic() - began

    def _run(
        self,
        rows: Iterator[Row | UnreadableRow],
        build: Build,
        sender: ChunkSender,
        packer: Packer | None,
        *,
        strict: bool,
    ) -> tuple[str, str]:
        try:
            rows = self._rows_to_run(rows)
            run(rows, build, sender, strict=strict, holds=self.holds, packer=packer, replay=self.replay)
        except Stopped as stopped:
            return "strict", str(stopped)
        except Shifted as shifted:
            return "changed", str(shifted)
        except Unreadable as error:
            if not self.source.change():
                return "unreadable", f"{error}.{self._advice_for_rest()}"
        if change := self.source.change():
            return "changed", f"the file changed during the import ({change}), so rows may be missing"
        if self.digests is not None and self.locked is not None:
            if self._unchanged:
                self.locked.sending()
            # Until a row is sent, the state file describes the previous import, which keeps its digests.
            if self.locked.state.sent:
                self.digests.mark_dropped()
                save_spellings(self.locked.digests_path, self.input.sample.rows, self.input.column_map)
                self.digests.commit()
        return "done", ""

    def _rows_to_run(self, rows: Iterator[Row | UnreadableRow]) -> Iterator[Row | UnreadableRow]:
        if self.producer is not None and not self.source.is_stream:
            rows = self._whole_rows(rows)
        return rows if self.outcomes is None else self._changed_rows(rows, self.outcomes)

    def _advice_for_rest(self) -> str:
        count = self.summary.counts.rows
        if not count or self.producer is None:
            return ""
        if self.source.cut_short:
            return " Import the same file again to continue."
        return f" The first {count} rows were read. Import the rest from a separate file."

    def _whole_rows(self, rows: Iterator[Row | UnreadableRow]) -> Iterator[Row | UnreadableRow]:
        """Leave out a last row without a line break if the file has grown, because its writer may not have finished.

        A file that was only touched keeps the row. Its next run would take the last chunk for complete.
        """
        last = next(rows, None)
        if last is None:
            return
        try:
            for row in rows:
                yield last
                last = row
        except Unreadable:
            # An archive that was overwritten looks damaged.
            self.source.check_content()
            yield last
            raise
        # The text of a JSON row does not include its line break.
        is_whole = self.source.ends_with_line_break or b"".join(last.raw).endswith((b"\n", b"\r"))
        if is_whole or not self.source.has_grown():
            yield last

    def _changed_rows(self, rows: Iterator[Row | UnreadableRow], outcomes: Outcomes) -> Iterator[Row | UnreadableRow]:
        for position, row in enumerate(rows):
            if (outcome := outcomes(position)) != ENQUEUED:
                self._rejection = CORRECTED if outcome == CORRECTED else REJECTED
                yield row
                continue
            self.remember(row, is_rejected=False)
            self.summary.counts.earlier += 1
            self._unchanged += 1
            if self._unchanged % MAX_JOBS == 0:
                self.moved()

    def remember(self, row: Row | UnreadableRow, *, is_rejected: bool) -> int:
        if is_rejected:
            self._line_above_rejected = self._line
        self._line = row.line
        if self.digests is None:
            return 0
        return self.digests.add(
            digest_of(row, self.input.column_map), row.line, self._rejection if is_rejected else ENQUEUED
        )

    def remember_packed(self, contents: Iterable[bytes], lines: list[int]) -> None:
        self._line = lines[-1]
        if self.digests is not None:
            self.digests.add_enqueued(contents, lines)

    def dropped(self, indexes: list[int]) -> None:
        if self.digests is not None:
            self.digests.add_dropped(indexes)

    def footers(self) -> list[Footer]:
        """Return the rejected rows that may be totals or notes, if the table has been read to its end."""
        if self.summary.end != "done":
            return []
        return find_footers(self.input, self._last_rejected.at_end(self._line))

    def cells_of(self, row: Row | UnreadableRow) -> list[str]:
        return cells_of(row, self.source, self.input.opened.facts)

    def _finish(self, queue: str, early_end: str = "stopped") -> None:
        if self.tracker is not None:
            self._record_progress()
            if self.summary.end == "done":
                self.tracker.record.part = 1.0
            self.tracker.finish("done" if self.summary.end == "done" else early_end, queue)

    def rejected(self, bad: UnreadableRow) -> None:
        shown, number = self.source.shown, self.summary.counts.rejected
        if bad.line == self._line:
            self._last_rejected.add(bad, self._line_above_rejected)
        skipped = self.replay.skipped_corrections if self.replay else 0
        if (self.tracker and self.tracker.is_corrected(number - 1 + skipped)) or (
            self._rejection == CORRECTED and bad.line == self._line
        ):
            self.summary.corrected += 1
            bad = bad._replace(reason=f"{bad.reason} (its correction has been imported, and need not be repeated)")
        if number <= MAX_REPORTED:
            lines = f"lines {bad.line} to {bad.last}" if bad.last > bad.line else f"line {bad.line}"
            self.listener.say(f"{shown}: {lines}: {abridge(bad.reason, REASON_MAX)}")
        elif number == MAX_REPORTED + 1:
            self.listener.say(f"{shown}: further rejected rows are not shown")
        if self.rejects is not None:
            self.rejects.add(self.source, bad)
        if self.tracker is not None:
            self.tracker.reject(bad.line, lambda: describe(bad, self.source, self.input.opened.facts))

    def rejected_by_app(self) -> None:
        if self.tracker is not None:
            self.tracker.save_before_next_chunk()

    def skipped(self, key: str, row: UnreadableRow) -> None:
        """Record a duplicate. Its key is the same in every run."""
        if self.tracker is not None:
            self.tracker.skip(key, row.line, lambda: describe(row, self.source, self.input.opened.facts))

    def sending(self, queues: list[str]) -> None:
        """Prepare for a chunk for these queues. This is repeated if the store is unavailable."""
        if self.producer is None:
            return
        if self.source.cut_short:
            # A resumed import would take this chunk for a whole one.
            raise Unreadable(self.source.cut_short)
        known = {} if self.locked is None else self.locked.state.baseline
        for queue in queues:
            if queue not in self.baseline:
                self.baseline[queue] = known.get(queue) or self.producer.store.stats(queue).totals
            known.setdefault(queue, self.baseline[queue])
        self._begin(queues)
        if self.locked is not None:
            self.locked.sending()

    def _begin(self, queues: list[str]) -> None:
        if self.tracker is not None:
            self._record_progress()
            self.tracker.update(queues)
            if self.on_begun is not None:
                self.on_begun(self.tracker.record.batches[0])
                self.on_begun = None

    def stored(self, queue: str, *, is_new: bool) -> None:
        if self.locked is not None:
            self.locked.record_chunk(queue, is_new=is_new)

    def moved(self) -> None:
        self.listener.progress(self.summary.counts, self.source.read_until(self._line))
        self._save_progress()

    def _save_progress(self) -> None:
        """Record the progress, and save it in the store if that is due. Raises Cancelled."""
        self._record_progress()
        if self.tracker is not None:
            with suppress(StoreError):
                self.tracker.update()

    def _record_progress(self) -> None:
        counts, read, size = self.summary.counts, self.source.read_until(self._line), self.source.size
        if self.locked is not None:
            self.locked.record_progress(counts.rows, read, counts.rejected)
        if self.tracker is not None:
            record = self.tracker.record
            self.tracker.set_progress(
                counts.rows - self._unchanged, counts.rejected, min(1.0, read / size) if size else None
            )
            if self.input.opened.exclusion is not None:
                record.excluded = self.input.opened.exclusion.count
            converters = self.input.opened.converters
            if converters is not None:
                for name, column in converters.regional.items():
                    if column.style is not None:
                        record.spellings[name] = column.style
                    if isinstance(column, Amounts) and column.currency:
                        record.currencies[name] = column.currency

    def waiting(self, error: Exception, patience_s: float) -> None:
        self.listener.waiting(error, patience_s)

    def full(self, queue: str, limit: int) -> None:
        if not self._has_reported_full:
            self._has_reported_full = True
            self.listener.say(f"{self.source.shown}: queue {queue} is full ({limit} pending): waiting for workers")
        self.listener.progress(self.summary.counts, self.source.read_until(self._line), waits=True)
        if self.locked is not None:
            self.locked.record_full_queue()
        self._save_progress()
        with suppress(StoreError):
            self.backpressure.while_full(queue)
