"""Reads JSON that starts with an object: a stream of objects, or an array of rows inside a wrapper object."""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from batchq.core.util.json import orjson
from batchq.features.imports.readers.json_rows import TOKEN, Element, Splitter, whole_escapes
from batchq.features.imports.readers.rows import InputRefused, Unreadable, listed

#: The value of --json-key that makes each top-level object a row.
WHOLE = "."

#: Keys that hold the rows of a response, whatever other keys it has.
_WRAPPERS = frozenset(("data", "rows", "records", "results", "features", "hits.hits"))
_PAGING = re.compile(
    r"[_@]?(next|prev|page|paging|pagination|odata|meta|links|has_?more|total_?(count|pages|results)).*"
    r"|count|cursor|offset|limit|per_page|ok|success",
    re.IGNORECASE,
)
_MAX_KEY = 1000
_MAX_PATH = 8


class Objects(Splitter):
    """Yields each top-level object, or the elements of the array at the dotted path `key` in each of them."""

    def __init__(self, limit: int, key: str | None, warn: Callable[[str], None] = lambda message: None) -> None:
        super().__init__(limit)
        self._key = key
        self._warn = warn
        #: The number of top-level objects that have started and ended.
        self.started = self.ended = 0
        #: The keys of the first object, and the first token inside each of its arrays. Only recorded without a key.
        self.keys: list[str] = []
        self.arrays: dict[str, bytes] = {}
        #: The current key of each open object outside arrays, or None before that key.
        self._path: list[str | None] = []
        self._is_in_string = False
        #: The number of open brackets inside a value whose keys do not matter, and whether that value gives rows.
        self._depth = 0
        self._is_in_rows = False
        #: The path of an array whose first token has not been seen.
        self._new_array: str | None = None
        #: Whether the current top-level object has had the array at `key`.
        self._has_rows = False
        #: Where the text that has not been cut starts in the current block.
        self._offset = 0

    def split(self, blocks: Iterator[bytes]) -> Iterator[Element]:
        for block in whole_escapes(blocks):
            self._offset = 0
            # The loop gets only the tokens that `_scan_value` does not consume.
            tokens = TOKEN.finditer(block)
            yield from self._scan_value(block, tokens)
            for match in tokens:
                if match[0] == b'"':
                    self._follow_quote(block, match)
                elif not self._is_in_string:
                    before = self._cut(block[self._offset : match.start()])
                    if not self._path and before.text:
                        yield before
                    self._follow_structure(match)
                    if self._key is None and self.started > 1:
                        return
                    yield from self._scan_value(block, tokens)
            self._keep(block[self._offset :])
        if self._depth or self._path or self._size:
            raise Unreadable(f"line {self._line}: the input ends in the middle of a JSON value")

    def _follow_quote(self, block: bytes, quote: re.Match[bytes]) -> None:
        """Start or end a string, which may be a key of the path."""
        self._is_in_string = not self._is_in_string
        if not self._path:
            return
        if self._is_in_string:
            self._cut(block[self._offset : quote.start()])
            self._offset = quote.start()
        elif self._path[-1] is None:
            self._path[-1] = self._read_key(block[self._offset : quote.end()], len(self._path))
            self._offset = quote.end()

    def _follow_structure(self, match: re.Match[bytes]) -> None:
        """Apply a bracket or a comma to the path. Raises Unreadable."""
        token = match[0]
        can_start_row = token == b"[" or (token == b"{" and self._key == WHOLE)
        if can_start_row and not self._path:
            # The value is a row, so its bracket is part of the text.
            self._offset = match.start()
            self._depth = 1
            self._is_in_rows = True
            return
        self._offset = match.end()
        if token == b"{" and len(self._path) < _MAX_PATH:
            self._enter_object()
        elif token in b"[{":
            self._enter_value(token)
        elif token == b",":
            if self._path:
                self._path[-1] = None
        elif token == b"}" and self._path:
            self._leave_object()
        else:
            raise Unreadable(f"line {self._line}: unexpected {token.decode('latin-1')!r}")

    def _enter_object(self) -> None:
        if not self._path:
            self.started += 1
            self._has_rows = False
        self._path.append(None)

    def _leave_object(self) -> None:
        self._path.pop()
        if self._path:
            return
        self.ended += 1
        if not self._has_rows and self._key is not None:
            raise Unreadable(f"line {self._line}: the object has no array {self._key!r}")

    def _enter_value(self, bracket: bytes) -> None:
        """Start an array, or an object that is too deep for a path."""
        self._depth = 1
        self._new_array = ".".join(map(str, self._path))
        self._is_in_rows = self._new_array == self._key and bracket == b"["
        if self._is_in_rows:
            self._has_rows = True

    def _scan_value(self, block: bytes, tokens: Iterator[re.Match[bytes]]) -> Iterator[Element]:
        """Consume the tokens of the open value, if there is one, and yield its rows."""
        if self._new_array is not None and (first := TOKEN.search(block, self._offset)):
            # The scan has no token for a number, so [1] would look empty.
            self._note_array(self._new_array, b"0" if block[self._offset : first.start()].strip() else first[0])
            self._new_array = None
        while self._depth and (boundary := self._next_boundary(tokens)):
            if not self._is_in_rows:
                continue
            end = boundary.start() if self._path else boundary.end()
            element = self._cut(block[self._offset : end])
            self._offset = boundary.end()
            if element.text or self._depth:
                yield element

    def _next_boundary(self, tokens: Iterator[re.Match[bytes]]) -> re.Match[bytes] | None:
        """Return the token that ends the open value or, in a wrapper, one of its elements. None if the block ends."""
        for match in tokens:
            token = match[0]
            if token == b'"':
                self._is_in_string = not self._is_in_string
            elif self._is_in_string:
                continue
            elif token == b",":
                if self._depth == 1 and self._path:
                    return match
            elif token in (b"[", b"{"):
                self._depth += 1
            elif token in (b"]", b"}"):
                self._depth -= 1
                if not self._depth:
                    return match
        return None

    def _read_key(self, end: bytes, level: int) -> str:
        key = ""
        with suppress(ValueError):
            key = orjson.loads(self._cut(end).text[:_MAX_KEY])
        if self._key is None and level == 1:
            self.keys.append(key)
        return key

    def _note_array(self, path: str, first: bytes) -> None:
        if self._key is None:
            self.arrays[path] = first
        elif path != self._key and first == b"{" and self.started == 1:
            self._warn(f"the array {path!r} is not imported.")


def outline(sample: bytes) -> Objects:
    """Scan the first object of a sample."""
    objects = Objects(_MAX_KEY, None)
    with suppress(Unreadable):
        for _ in objects.split(iter([sample])):
            pass
    return objects


def find_key(first: Objects) -> str:
    """Return the path of the rows, or WHOLE. Raises InputRefused if the object could be either a wrapper or a row."""
    arrays = [path for path, token in first.arrays.items() if token == b"{"]
    # An array of lists, or an empty one, is more often an ordinary argument, unless it has a wrapper's name.
    plain = [path for path, token in first.arrays.items() if token in b"[]"]
    wrapped = [path for path in plain if path in _WRAPPERS]
    candidates = arrays or wrapped
    if first.started > 1 or not candidates:
        return WHOLE
    if len(candidates) == 1 and _is_wrapper(first, candidates[0], holds_objects=bool(arrays)):
        return candidates[0]
    raise InputRefused(
        f"The file is one object with an array at {listed(candidates)}. Use --json-key KEY to import the elements of "
        f"an array, or --json-key {WHOLE} to import the object as one job. "
        "To change the file, keep only the array of rows."
    )


def _is_wrapper(first: Objects, path: str, *, holds_objects: bool) -> bool:
    """Return whether an object only wraps the array at `path`, and is not itself a row."""
    other_keys = [key for key in first.keys if not f"{path}.".startswith(f"{key}.")]
    if all(map(_PAGING.fullmatch, other_keys)):
        return True
    return holds_objects and path in _WRAPPERS and "id" not in first.keys


def check_single_object(text: bytes, warn: Callable[[str], None]) -> None:
    """Raise InputRefused if the text is one object that holds a table, by row or by column. Warn if it may be one."""
    try:
        whole = orjson.loads(text.decode("latin-1"))
    except ValueError:
        return
    values = list(whole.values())
    as_one = f"--json-key {WHOLE} to import the object as one job"
    if _are_filled_objects(values):
        shared = set(values[0]).intersection(*values)
        is_numbered = all(re.search(r"\d", key) for key in whole) or all(map(str.isdigit, shared))
        have_same_keys = 2 * len(shared) > min(map(len, values))
        if not have_same_keys or (len(values) == 1 and not is_numbered):
            return
        if len(values) > 3 or (is_numbered and len(values) > 1):
            raise InputRefused(
                "The file is one object that seems to hold a table. Convert it to an array of rows, with "
                f"""jq '[.[]]' or pandas' to_json(orient="records"), or use {as_one}."""
            )
    elif not _are_columns(values):
        return
    warn(f"one job is made of the whole file, although it may hold a table. To confirm this, use {as_one}.")


def _are_filled_objects(values: list[Any]) -> bool:
    return set(map(type, values)) == {dict} and all(values)


def _are_columns(values: list[Any]) -> bool:
    """Return whether there are several arrays, which have the same length and more than one element."""
    if len(values) < 2 or set(map(type, values)) != {list}:
        return False
    return all(len(value) == len(values[0]) > 1 for value in values)
