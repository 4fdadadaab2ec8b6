"""Gathers a table's rows into packs of text. See `batchq.core.formats.packs`."""

from bisect import bisect
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import accumulate

from batchq.core.formats.packs import PackText
from batchq.features.imports.convert.build import Build
from batchq.features.imports.readers.rows import Row, UnreadableRow
from batchq.features.imports.send.packs import MAX_BYTES, Packer
from batchq.features.imports.table.texts import RowTexts
from batchq.job import NewJob

#: A pack has as many rows as would fit into this much JSON. Idempotency keys count packs, so it must not change.
_MAX_JSON_BYTES = 3 * MAX_BYTES
#: What JSON adds to each name and value.
_PUNCTUATION_BYTES = 6


@dataclass(frozen=True, slots=True)
class TextPacker(Packer):
    """Its rows come from `TableRows`, which has checked them."""

    texts: RowTexts

    def packs(
        self,
        rows: Iterator[Row | UnreadableRow],
        build: Build,
        refuse: Callable[[Row | UnreadableRow, UnreadableRow], None],
    ) -> Iterator[tuple[int, NewJob]]:
        assert self.texts.form is not None
        names_bytes = sum(len(name) + _PUNCTUATION_BYTES for name in self.texts.form.columns)
        texts: list[str] = []
        lines: list[int] = []
        used = 0
        for row in rows:
            if isinstance(row, UnreadableRow):
                refuse(row, row)
                continue
            rest = self.texts.text(row)
            while rest.value:
                # The size is that in the file, so it does not matter which lines were parsed.
                ends = list(accumulate([len(raw) + names_bytes for raw in rest.raw], initial=used))
                count = min(bisect(ends, _MAX_JSON_BYTES) - 1, self.size - len(texts))
                if count <= 0 and texts:
                    yield self._pack(texts, lines)
                    texts, lines, used = [], [], 0
                    continue
                count = max(count, 1)
                numbers = list(range(rest.line, rest.line + count))
                self.remember(self.column_map.seeded(rest.raw[:count]), numbers)
                texts += rest.value[:count]
                lines += numbers
                used = ends[count]
                rest = rest.part(count, len(rest.value))
        if texts:
            yield self._pack(texts, lines)

    def _pack(self, texts: list[str], lines: list[int]) -> tuple[int, NewJob]:
        assert self.texts.form is not None
        return len(lines), self._job(PackText(self.texts.form, "\n".join(texts) + "\n", lines).stored(), lines)
