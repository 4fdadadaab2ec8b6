"""Tells the operator about rows that an import has repeated, dropped or rejected. This changes no job."""

import shlex
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice

from batchq.client.producer import Producer
from batchq.core.values.cells import is_null
from batchq.features.imports.advise.mistakes import restart_flags
from batchq.features.imports.convert.annotations import TABLE
from batchq.features.imports.corrections.digests import MAX_COUNTED, Digests
from batchq.features.imports.corrections.original import uncompared_warning
from batchq.features.imports.listener import ImportListener
from batchq.features.imports.open.opener import Input, InputOpener
from batchq.features.imports.plan.decision import Action, LastImport
from batchq.features.imports.plan.planner import Plan
from batchq.features.imports.plan.removals import Removals
from batchq.features.imports.readers.column_types import ColumnTypes
from batchq.features.imports.readers.columns import BadCell
from batchq.features.imports.readers.rows import InputRefused, listed, shorten
from batchq.features.imports.readers.source import InputSource
from batchq.features.imports.readers.totals import has_total
from batchq.features.imports.reports.queries import ImportRecord, ImportStats, find_generation, read_import
from batchq.features.imports.reports.tracker import cells_of
from batchq.features.imports.request import Options
from batchq.features.imports.send.footers import Footer
from batchq.features.imports.send.part import InputRun, InputSummary
from batchq.features.imports.stored.directory import Directory
from batchq.features.imports.stored.state import ImportState, LockedState, stored_state

#: The number of a handler's imports of other files with which a new import is compared.
_MAX_COMPARED = 5
#: The most rules that are suggested for the rejected rows of one file.
_MAX_RULES = 10
#: Fewer unreadable cells are mistakes to correct, unless they are a tenth of their column.
_MIN_OTHER_SPELLINGS = 10
#: Not the page's path, which a script that searches the output for an import's id would take for one.
_PARSING_RECIPE = """"Other spellings" on the manual's page about file formats"""


class Advice:
    def __init__(self, producer: Producer, options: Options, listener: ImportListener, opener: InputOpener) -> None:
        self._producer = producer
        self._options = options
        self._listener = listener
        self._opener = opener

    def report_dropped(self, part: InputRun, queue: str, import_id: str) -> None:
        """Warn of the new or changed rows that were not enqueued, and of those that cannot be identified.

        The store's count includes earlier runs and lost replies, but only a reply shows which rows were dropped.
        """
        if (found := read_import(self._producer.store, queue, import_id)) is None:
            return
        lost = 0
        if part.locked and (digests := Digests.open(part.locked.digests_path, part.locked.state.lane)):
            conflicts = sum(int(bits, 16).bit_count() for bits in found.record.conflicts.values())
            lost = max(0, found.skipped + conflicts - digests.count_dropped())
        self.warn_dropped(part.source, found.skipped - lost)
        if lost:
            self._listener.warn(
                f"{part.source.shown}: {lost} duplicates cannot be identified, because the store's reply was not "
                "recorded. --only-changed will NOT offer them again. Use --restart without --id to run every row."
            )

    def warn_dropped(self, source: InputSource, count: int) -> None:
        if count > 0 and self._options.only_changed:
            self._listener.warn(
                f"{source.shown}: {count} new or changed rows were NOT enqueued, because their id or unique key is "
                "taken. --only-changed will offer them again. To update rows whose id is taken, leave out --id."
            )

    def report_skipped_dead(self, source: InputSource, count: int) -> None:
        if count:
            self._listener.say(
                f"{source.shown}: {count} unchanged rows were left out although their jobs are dead. Requeue them, or "
                "use --key, which runs such rows again if each file lists all records."
            )

    def report_excluded(self, input_: Input, summary: InputSummary) -> None:
        """Count and list the excluded rows, if the file has been read to its end."""
        exclusion = input_.opened.exclusion
        if exclusion is None or not exclusion.count or summary.end != "done":
            return
        summary.counts.excluded = exclusion.count
        lines = ", ".join(map(str, exclusion.lines))
        if exclusion.count > len(exclusion.lines):
            lines += f" and {exclusion.count - len(exclusion.lines)} more"
        self._listener.say(f"{input_.source.shown}: excluded lines: {lines}")

    def suggest_exclusion(self, input_: Input, footers: Sequence[Footer]) -> None:
        exclusion = input_.opened.exclusion
        if exclusion is None or not footers:
            return
        options = list(dict.fromkeys(exclusion.option_for(footer.rule) for footer in footers))
        lines = listed((str(footer.row.line) for footer in footers), 100)
        subject = f"line {lines}" if len(footers) == 1 else f"lines {lines}"
        self._listener.say(
            f"{input_.source.shown}: {subject} may hold totals or notes. If no real row can have these cells, leave "
            f"out such rows with {' '.join(options[:_MAX_RULES])}"
        )

    def explain_bad_cells(self, input_: Input, footers: Sequence[Footer], rows: int) -> None:
        """Say for each column how to accept its rejected cells, apart from those of labelled totals and notes."""
        converters = input_.opened.converters
        if converters is None:
            return
        if converters.empty_in and input_.opened.exclusion is not None and all(one.rule.text for one in footers):
            self._listener.advise(
                f"{input_.source.shown}: some rows are empty in all the handler's columns. If they are not data, leave "
                f"them out with --exclude-rows {shlex.quote(converters.empty_in + '=')}"
            )
        in_footers = Counter(_bad_cells_of(input_, footers))
        for (column, is_missing), count in (converters.bad_cells - in_footers).items():
            if not is_missing and count < min(_MIN_OTHER_SPELLINGS, rows / 10):
                continue
            if input_.layout is not None:
                what = "missing values" if is_missing else "other spellings"
                remedy = "choose a key that every row has" if is_missing else "write a handler that converts them"
            elif is_missing:
                what, remedy = "missing values", self._remedy_for_missing(input_.types, converters.kinds[column].name)
            else:
                what, remedy = "other spellings", self._remedy_for_spelling(input_.types)
            self._listener.advise(f"{input_.source.shown}: to accept {what} in column {shorten(column)}, {remedy}")

    def _uses_annotations(self, types: ColumnTypes) -> bool:
        return self._options.types == "handler" or types.converts

    def _remedy_for_missing(self, types: ColumnTypes, kind: str) -> str:
        if self._uses_annotations(types):
            return "add `| None` to its parameter's annotation"
        return f"give it the type {kind}? in --types"

    def _remedy_for_spelling(self, types: ColumnTypes) -> str:
        if types.conversion.reads_raw_text:
            return f"give its parameter a validator that parses them (see {_PARSING_RECIPE})"
        if self._uses_annotations(types):
            return "annotate its parameter as str, and parse them in the handler"
        return "leave it out of --types, and parse them in the handler"

    def warn_if_empty(self, input_: Input, summary: InputSummary) -> None:
        """A table that has a header but no rows is an ordinary export, so that causes no warning."""
        has_content = input_.opened.names or input_.sample.rows or summary.counts.excluded
        if summary.end == "done" and input_.report is None and not has_content:
            self._opener.warn(input_.source, "the file is empty.")

    def recent_imports(self, input_: Input, plan: Plan) -> dict[str, Digests]:
        """Return the digests of the handler's recent imports, by source, before this import replaces its own."""
        limit = _MAX_COMPARED if self._options.name is None else 0
        others = islice(self._opener.state_file(input_.source, input_.opened.state_section).others(), limit)
        opened = [(state.source, Digests.open(path, state.lane)) for state, path in others]
        if plan.last is not None and plan.action is Action.COMPARE:
            opened.insert(0, (plan.last.state.source, plan.last.digests))
        found = [(source, digests) for source, digests in opened if digests]
        return {source: digests for source, digests in found if not digests.has_checksums}

    def report_repeated(self, source: InputSource, locked: LockedState, recent: dict[str, Digests]) -> None:
        if not (own := Digests.open(locked.digests_path, locked.state.lane)):
            return
        counts = {name: own.count_repeated(digests) for name, digests in recent.items()}
        name = max(counts, key=counts.__getitem__)
        rows = f"{source.shown}: {'about ' if len(own) > MAX_COUNTED else ''}{counts[name]} of the {len(own)} rows"
        if counts[name] and name == locked.state.source:
            advice = "" if self._options.only_changed else " --only-changed leaves such rows out."
            self._listener.say(f"{rows} repeat its last import.{advice}")
        elif counts[name]:
            self._listener.warn(f"{rows} repeat the import of {name.removeprefix('name:')}")

    def warn_uncompared(self, source: InputSource, record: ImportRecord, queue: str) -> None:
        """Warn if a new import follows one of the same name that is unfinished or has failed rows.

        The file may be a correction that is imported on another host, or in a test.
        """
        if source.is_stream or self._options.restart or self._options.key:
            return
        if warning := uncompared_warning(self._producer.store, queue, record, is_named=self._options.name is not None):
            self._listener.warn(f"{source.shown}: {warning}")

    def report_resumed(self, source: InputSource, removals: Removals, *, has_record: bool) -> None:
        if removals.is_lost:
            self._listener.warn(f"{source.shown}: {removals.reason}. The rows that it has lost are enqueued again.")
        elif removals.reason:
            self._opener.warn(source, f"{removals.reason}, and are not enqueued again. --restart enqueues every row.")
        elif not has_record:
            self._listener.say(f"{source.shown}: the jobs of the earlier run are in no batch, so they count as skipped")

    def report_skipped(self, source: InputSource, last: LastImport) -> None:
        self.report_resumed(source, last.removals, has_record=True)
        text = (
            "nothing was enqueued, because this file was imported before. To run every row again with the present "
            f"{'columns' if TABLE in last.state.options else 'annotations'}, use {restart_flags(self._options)}."
        )
        imports = filter(None, (last.stats, *last.removals.with_dead_rows))
        failing = [one for one in imports if one.failed]
        if failing:
            table = f"the table that `batchq imports {failing[0].id} --failed failed.xlsx` writes"
            self._opener.warn(source, f"{text} To run only the {failing[0].failed} failed rows, import {table}.")
        elif last.rejected:
            self._opener.warn(source, f"{text} Import its {last.rejected} rejected rows from a separate file.")
        else:
            self._listener.say(f"{source.shown}: {text}")

    def check_replaced(self, source: InputSource, corrected: ImportStats) -> None:
        """Refuse a table of failed rows if --only-changed has imported a later version of its file."""
        later = self._later_import(corrected)
        if later is None or self._options.restart:
            return
        if later.compared_with or "key" in later.options:
            raise InputRefused(
                "A later version of the file has been imported, so these rows can overwrite newer values. Put the rows "
                "that are still right into a new file, without the batchq_ columns. To run them all, pass "
                f"--restart{' instead of --only-changed' if self._options.only_changed else ''}."
            )
        self._opener.warn(
            source,
            "these rows are from an import that is no longer the last of its name, so they can overwrite newer "
            "values. --only-changed does not repair that, but importing the latest file with --restart does.",
        )

    def _later_import(self, found: ImportStats) -> ImportState | None:
        owner = found.record.owner
        directory = Directory(self._producer, owner._replace(group=owner.group or ""))
        # The record does not say whether its source is a name or a path.
        for source in (f"name:{found.source}", found.source):
            if state := stored_state(directory, source, found.job):
                last = find_generation(self._producer.store, state.lane, state.queues)
                return state if last is None or last.id != found.id else None
        return None


def _bad_cells_of(input_: Input, footers: Sequence[Footer]) -> Iterator[BadCell]:
    """Yield the cells that were counted for the footers with a label. A row without one may well be data."""
    for row, rule, bad_cell in footers:
        is_counted = not has_total(cells_of(row, input_.source, input_.opened.facts))
        if rule.text and bad_cell is not None and is_counted:
            column, text = bad_cell
            yield BadCell(column, is_null(text))
