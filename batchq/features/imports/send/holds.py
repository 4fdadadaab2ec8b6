"""Holds back the rows that follow a rejected row in a sequence with `halt_on_dead`, by rejecting them too."""

from collections.abc import Callable
from typing import Any

from batchq.core.handlers.policy import Policy, check_label
from batchq.core.jobs.envelope import NO_AMBIENT
from batchq.core.util.json import orjson
from batchq.features.imports.convert.build import JobTerms
from batchq.features.imports.convert.conversion import Invalid
from batchq.features.imports.corrections.values import CellReader
from batchq.features.imports.readers.grid import EMPTY, REPEATED_HEADER
from batchq.features.imports.readers.rows import shorten
from batchq.job import NewJob

HELD = "held back"


class Holds:
    def __init__(self, terms: JobTerms, reader: CellReader, column_map: Callable[[Any], Any] | None) -> None:
        """`column_map` turns a row into arguments. It is None for envelopes."""
        self._terms, self._reader, self._column_map = terms, reader, column_map
        #: The line of each sequence's first rejected row. None stands for a sequence that cannot be read.
        self._lines: dict[str | None, int] = {}

    def add(self, line: int, reason: str, cells: list[str]) -> None:
        """Hold back the sequence of a rejected row."""
        if None in self._lines or reason in (EMPTY, REPEATED_HEADER) or reason.startswith(HELD):
            return
        try:
            name = self._sequence(cells)
        except Exception:  # noqa: BLE001 - the handler's `sequence` function can raise anything for an invalid row
            name = None
        if name != "":
            self._lines.setdefault(name, line)

    def check(self, job: NewJob) -> None:
        """Raise ValueError if the job must wait for a rejected row."""
        if not self._lines or b'"halt"' not in job.row:
            return
        policy = orjson.loads(job.row).get("policy", {})
        if not policy.get("halt"):
            return
        if (name := policy["sequence"]) in self._lines:
            raise ValueError(f"{HELD} until line {self._lines[name]} of the sequence {shorten(name)!r} is corrected")
        if None in self._lines:
            raise ValueError(f"{HELD} until line {self._lines[None]} is corrected, whose sequence cannot be read")

    def _sequence(self, cells: list[str]) -> str | None:
        """Return the row's sequence, "" if it has none, or None if that is unknown."""
        terms, policy = self._terms, self._terms.options.policy or Policy()
        if self._column_map is not None and isinstance(policy.sequence, str):
            return policy.sequence
        value = self._reader.read_partly(cells, Invalid())
        if self._column_map is not None:
            value = self._column_map(value)
            args, kwargs = ((), value) if type(value) is dict else (value, {})
        elif value.get("sequence") is not None:
            return check_label(value["sequence"], "sequence")
        else:
            args = value.get("args") or ()
            kwargs = value.get("kwargs") or {}
            name = value.get("job") or terms.job
            if not policy.sequence and terms.handlers is not None:
                policy = terms.handlers.get(str(name)).policy or policy
        return str(Policy(sequence=policy.sequence).fields("", args, kwargs, b"", NO_AMBIENT).get("sequence", ""))
