"""Checks an input's rows against a table's columns, and writes them as the lines of a pack."""

from contextlib import suppress
from typing import Any

from batchq.core.formats.packs import TextFormat
from batchq.features.imports.convert.build import Build, JobTerms
from batchq.features.imports.open.opener import Input
from batchq.features.imports.readers.rows import Row, TextRows
from batchq.features.imports.send.packs import surely_fits


class RowTexts:
    def __init__(self, input_: Input, terms: JobTerms) -> None:
        assert input_.layout is not None
        assert terms.converter is not None
        self._layout = layout = input_.layout
        self._input = input_
        self._terms = terms
        self._converter = terms.converter
        self._plan = input_.column_map.plan(tuple(input_.sample.columns))
        given = [name for name in self._plan.values() if name in input_.parameters.names]
        #: The parameters of the file's columns. For JSON, they are those of its first objects.
        self.names = list(dict.fromkeys([*given, *layout.key]))
        #: None unless the input is a CSV file or a sheet.
        self.form: TextFormat | None = None
        if input_.column_map.text_seed:
            plain = input_.opened.plain
            self.form = layout.text_format(self.names, "," if plain is None else plain.delimiter)

    def allow_plain_lines(self) -> None:
        """Let the reader yield `TextRows`, unless a column is left out."""
        opened = self._input.opened
        if opened.plain is not None and list(self._plan) == opened.names:
            opened.plain.allow([self._layout.rule(name) for name in self.names])

    def values(self, row: Row) -> dict[str, Any]:
        """Return what the table would store. Raises ValueError or TypeError."""
        return self._layout.clean(self._converter.for_pack(self._input.column_map(row.value)))

    def values_for_pack(self, row: Row, build: Build) -> dict[str, Any]:
        """Like `values`, but also raises what `build` would. That is slow, so only a doubtful row is built."""
        with suppress(ValueError, TypeError):
            if type(row.value) is dict and surely_fits(self._input.column_map(row.value), self._terms):
                return self.values(row)
        build(row.value)
        return self.values(row)

    def text(self, row: Row) -> TextRows:
        """Raises ValueError or TypeError."""
        assert self.form is not None
        if type(row) is TextRows:
            return row
        return TextRows(row.line, [self.form.line_of(self.values(row))], [b"".join(row.raw)])
