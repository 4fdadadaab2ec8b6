"""A file in which only failed rows have changed. Each changed row replaces one of them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field

from batchq.features.imports.corrections.correction import Correction, Entry
from batchq.features.imports.corrections.difference import Difference
from batchq.features.imports.corrections.digests import ENQUEUED, REJECTED, DigestWriter, set_outcomes
from batchq.features.imports.corrections.edits import describe_doubt
from batchq.features.imports.corrections.spreadsheet import is_reformatted, lost_digits
from batchq.features.imports.readers.kinds import Kind
from batchq.features.imports.readers.rows import Row, UnreadableRow
from batchq.features.imports.reports.queries import ImportRecord
from batchq.features.imports.reports.tables import FailedRow, faults


def pair_rows(
    changed: Mapping[int, Hashable], missing: Mapping[int, Hashable], *, by_position: bool
) -> dict[int, int] | None:
    """Return the old row that each new one replaces, or None if that is unknown.

    The arguments have the positions of the new and the old rows, in order, and what a requeued job would keep of each.
    Rows are paired by that. With `by_position`, they are then paired by their place among the unchanged rows, and the
    rest in order if they keep nothing.
    """
    pairs: dict[int, int] = {}
    for criterion in ("kept", "place", "rest") if by_position else ("kept",):
        groups: dict[Hashable, tuple[list[int], list[int]]] = defaultdict(lambda: ([], []))
        for side, (rows, paired) in enumerate(((changed, set(pairs)), (missing, set(pairs.values())))):
            for number, (position, kept) in enumerate(rows.items()):
                # A job must not keep the id, sequence or group of another row.
                rest = None if side and kept else criterion
                key = {"kept": kept, "place": position - number, "rest": rest}[criterion]
                if key is not None and position not in paired:
                    groups[key][side].append(position)
        for new, old in groups.values():
            if len(new) == len(old) and (by_position or len(new) == 1):
                pairs.update(zip(new, old, strict=True))
    return pairs if len(pairs) == len(changed) else None


@dataclass(slots=True)
class CorrectedFile:
    correction: Correction
    difference: Difference
    #: The key of the failing row in each line of the last import.
    keys: dict[int, str]
    #: From `pair_rows`.
    pairs: dict[int, int]
    digests_path: str
    #: By position, the keys of the rows that may have to run.
    _due: dict[int, str] = field(default_factory=dict)

    def _origin(self, position: int) -> tuple[int, int]:
        """Return a row's line in the last import, and the outcome of its present content so far."""
        index = self.pairs.get(position, self.difference.origin(position))
        if index is None:
            return 0, ENQUEUED
        _, outcome, line = self.difference.old[index]
        return line, REJECTED if position in self.pairs else outcome

    def entries(
        self, rows: Iterable[Row | UnreadableRow], cells_of: Callable[[Row | UnreadableRow], list[str]]
    ) -> Iterator[tuple[Entry, Row | UnreadableRow]]:
        correction = self.correction
        for position, row in enumerate(rows):
            key = self._due.get(position)
            stored = None if key is None else correction.failed.get(key, or_retrying=True)
            if stored is None:
                correction.counts.earlier += 1
                continue
            cells = cells_of(row)
            if doubt := _find_doubtful_cell(correction.found.record, stored, cells):
                yield Entry(row.line, stored, stored.shown), UnreadableRow(row.line, doubt, ())
            else:
                yield Entry(row.line, stored, cells), row

    def save_digests(self, stream_id: str, content: str) -> None:
        """Make this file the basis of the next comparison. This precedes `entries`, so that a killed run can resume."""
        with closing(DigestWriter(self.digests_path, stream_id, content)) as digests:
            for position, digest in enumerate(self.difference.digests()):
                line, outcome = self._origin(position)
                # A rejected row is read again in any case, so that it is reported or released.
                if (key := self.keys.get(line)) and (outcome != ENQUEUED or key[0] == "#"):
                    self._due[position] = key
                digests.add(digest, line, outcome)
            # A failed row that was deleted can be added again.
            for index in sorted(set(self.difference.missing_failed).difference(self.pairs.values())):
                digest, outcome, line = self.difference.old[index]
                digests.add(digest, line, outcome)
            digests.commit()

    def save_outcomes(self) -> None:
        outcomes = self.correction.outcomes
        set_outcomes(self.digests_path, ((place, outcomes.get(key, ENQUEUED)) for place, key in self._due.items()))


def _find_doubtful_cell(record: ImportRecord, stored: FailedRow, cells: list[str]) -> str:
    """Describe a cell that a spreadsheet may have changed while the user corrected another one."""
    at_fault = faults(record, stored.reason, stored.cells)
    for place, (column, old, new) in enumerate(zip(record.columns, stored.cells, cells, strict=False)):
        kind = Kind.parse(record.types.get(column, "str")).name
        if record.kind != "text" or old == new or kind == "float":
            continue
        is_form_only = place not in at_fault and is_reformatted(old, new)
        if lost_digits(new, is_text=not is_form_only) or (is_form_only and kind == "str"):
            return describe_doubt(column, old, new)
    return ""
