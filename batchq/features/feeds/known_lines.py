"""The lines of a feed's last file, which the next import need not read. See `Sieve`.

The key file lists the key of every record, with the hash of its line if it has one. So the records that a new file
lacks are among those whose line was not skipped. A skipped line is read after all if its record needs attention.
"""

import unicodedata
from array import array
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import compress, count
from operator import not_
from typing import TYPE_CHECKING

from batchq.core.util.json import orjson
from batchq.features.feeds.key_file import KeyFile, folded
from batchq.features.imports.readers.rows import Row
from batchq.features.imports.readers.sieve import UNKNOWN, Sieve, hashes_of

if TYPE_CHECKING:
    from sqlite3 import Connection

#: A longer file is read whole, because each known line takes about 70 bytes of memory.
MAX_LINES = 3_000_000
_PAGE_LINES = 5000

#: `next_lines` becomes the key file's `lines`. `skipped` has the text of the lines that were skipped.
_TEMPORARY_TABLES = (
    "CREATE TEMP TABLE next_lines(is_skipped, hashes, keys)",
    "CREATE TEMP TABLE skipped(first, seed, text)",
)


class _Pages:
    """Gathers the hashes and keys of lines into rows of `next_lines`."""

    def __init__(self, db: Connection, *, is_skipped: bool) -> None:
        self._db, self._is_skipped = db, is_skipped
        self._hashes = array("Q")
        self._keys: list[str] = []
        self.count = 0

    def add(self, hashes: Iterable[int], keys: Iterable[str]) -> None:
        self._hashes.extend(hashes)
        self._keys += keys
        while len(self._keys) >= _PAGE_LINES:
            self.flush()

    def flush(self) -> None:
        hashes, keys = self._hashes[:_PAGE_LINES], self._keys[:_PAGE_LINES]
        del self._hashes[:_PAGE_LINES], self._keys[:_PAGE_LINES]
        self._db.execute("INSERT INTO next_lines VALUES(?,?,?)", (self._is_skipped, hashes, orjson.dumps(keys)))
        self.count += len(keys)


class KnownLines:
    def __init__(self, keys: KeyFile, sieve: Sieve) -> None:
        self._keys, self._db, self._sieve = keys, keys.db, sieve
        for statement in _TEMPORARY_TABLES:
            self._db.execute(statement)
        self._read = _Pages(self._db, is_skipped=False)
        self._skipped = _Pages(self._db, is_skipped=True)
        #: The number of lines that have been skipped.
        self.skipped = 0

    def hashes(self) -> set[int]:
        """Return those of the last import. One by an earlier release has left none."""
        known: set[int] = set()
        for (hashes,) in self._db.execute("SELECT hashes FROM lines WHERE import = ?", (self._keys.number - 1,)):
            known.update(array("Q", hashes))
        known.discard(UNKNOWN)
        return known

    def add_skipped(self, first: int, lines: list[bytes], seed: int) -> None:
        self._db.execute("INSERT INTO skipped VALUES(?,?,?)", (first, seed, b"".join(lines)))
        self.skipped += len(lines)

    def add_read(self, hashes: Sequence[int], keys: Sequence[str | None]) -> None:
        """Add the rows that have been read. Those without a key are left out."""
        self._read.add(compress(hashes, keys), filter(None, keys))

    def finish(self) -> None:
        """Tell the key file which of its records had no skipped line. Call this after the file's last line."""
        # A set does not shrink, and a copy of this one is much faster to search.
        unseen = {UNKNOWN, *self._sieve.unseen}
        self._sieve.unseen = set()
        if not self.skipped:
            return
        for hashes, keys in self._pages("lines"):
            is_unseen = bytes(map(unseen.__contains__, hashes))
            self._keys.add_unskipped(compress(keys, is_unseen))
            is_skipped = bytes(map(not_, is_unseen))
            self._skipped.add(compress(hashes, is_skipped), compress(keys, is_skipped))
        self._skipped.flush()

    def _pages(self, source: str) -> Iterator[tuple[array[int], list[str]]]:
        for hashes, keys in self._db.execute(f"SELECT hashes, keys FROM {source}"):
            yield array("Q", hashes), orjson.loads(keys)

    def _skipped_pages(self) -> Iterator[tuple[array[int], list[str]]]:
        return self._pages("next_lines WHERE is_skipped")

    def keys_like(self, absent: Collection[str]) -> set[str]:
        """Return the keys of the skipped lines whose `folded` text is among these."""
        found: set[str] = set()
        outlines = set(_outlines(absent))
        for _, keys in self._skipped_pages() if absent else ():
            if not outlines.isdisjoint(own := _outlines(keys)):
                alike = compress(keys, map(outlines.__contains__, own))
                found.update(key for key in alike if folded(key) in absent)
        return found

    def rows_of(self, wanted: set[str]) -> Iterator[Row]:
        """Read the skipped lines that have these keys, in their order."""
        hashes: set[int] = set()
        for page, keys in self._skipped_pages() if wanted else ():
            hashes.update(compress(page, map(wanted.__contains__, keys)))
        for first, seed, text in self._db.execute("SELECT * FROM skipped") if hashes else ():
            lines = text.splitlines(True)
            for number, line in compress(zip(count(first), lines), map(hashes.__contains__, hashes_of(lines, seed))):
                yield self._sieve.read_known(number, line)

    def save(self) -> None:
        """Store the lines of this file, in the transaction that records its rows."""
        for absent in self._keys.absent_keys():
            self._read.add([UNKNOWN], [absent])
        self._read.flush()
        if self._read.count + self._skipped.count > MAX_LINES:
            return
        # Skipping one of the lines that share a key would only cost the time to read it again.
        repeated = self._keys.repeated_keys()
        for hashes, keys in self._db.execute("SELECT hashes, keys FROM next_lines"):
            if repeated:
                pairs = zip(array("Q", hashes), orjson.loads(keys), strict=True)
                hashes = array("Q", [UNKNOWN if key in repeated else one for one, key in pairs])
            self._db.execute("INSERT INTO lines VALUES(?,?,?)", (self._keys.number, hashes, keys))


def _outlines(keys: Iterable[str]) -> list[bytes]:
    """Keys with the same `folded` text have the same outline, which is much faster to find."""
    text = unicodedata.normalize("NFKD", "\0".join(keys)).casefold()
    return text.encode("ascii", "ignore").translate(None, b"0. \t\n\v\f\r\x1c\x1d\x1e").split(b"\0")
