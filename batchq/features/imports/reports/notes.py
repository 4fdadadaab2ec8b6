"""The rows of an import's table that are neither in its pages of rejected rows nor in its dead jobs.

These are the rows that were skipped as duplicates, and the edits of rows that still fail. They follow the rejected
rows in the import's record, as `ImportRecord.note_pages` pages with one `Note` as a JSON list on each line.
"""

from collections.abc import Iterator
from typing import NamedTuple

from batchq.core.storage.chunks import chunked
from batchq.core.storage.store import Store
from batchq.core.util.json import orjson
from batchq.features.imports.reports.queries import MAX_STORED_BYTES, MAX_STORED_ROWS, ImportRecord, pack_line

#: The key of an edit is this, followed by the key of its row. The other notes are skipped rows.
EDIT = "edit "
#: The start of the key of a row whose job a correction has cancelled, until the row has its new job.
REPLACED = "#r"


class Note(NamedTuple):
    key: str
    line: int
    reason: str
    cells: list[str]


class Notes:
    def __init__(self) -> None:
        self._lines: dict[str, bytes] = {}
        self._size = 0

    @classmethod
    def read(cls, store: Store, record: ImportRecord) -> Notes:
        notes = cls()
        for page in range(record.pages + 1, record.pages + record.note_pages + 1):
            for line in store.import_page(*record.batches[0], page).splitlines():
                notes._lines[orjson.loads(line)[0]] = line
        notes._size = sum(map(len, notes._lines.values()))
        return notes

    def save(self, store: Store, record: ImportRecord) -> None:
        """Write the pages. The caller saves the record afterwards."""
        record.note_pages = 0
        for page in chunked(self._lines.values(), len, MAX_STORED_ROWS):
            store.save_import(*record.batches[0], record.pages + record.note_pages + 1, b"\n".join(page))
            record.note_pages += 1

    @property
    def has_room_for_skipped(self) -> bool:
        return self._size < MAX_STORED_BYTES and len(self._lines) < MAX_STORED_ROWS

    def get(self, key: str) -> Note | None:
        line = self._lines.get(key)
        return None if line is None else Note(*orjson.loads(line))

    def put(self, note: Note) -> bool:
        """Add or replace a note. Return False if there is no room, of which skipped rows take at most half."""
        self.remove(note.key)
        if self._size >= 2 * MAX_STORED_BYTES:
            return False
        self._lines[note.key] = line = pack_line(note)
        self._size += len(line)
        return True

    def remove(self, key: str) -> None:
        self._size -= len(self._lines.pop(key, b""))

    def skipped(self) -> Iterator[Note]:
        return (Note(*orjson.loads(line)) for key, line in self._lines.items() if not key.startswith(EDIT))
