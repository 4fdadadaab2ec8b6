"""Reads JSON that starts with an object: a stream of objects, or an array of rows inside a wrapper object."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress

from batchq.core.json import orjson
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

    def split(self, blocks: Iterator[bytes]) -> Iterator[Element]:
        # The current key of each open object outside arrays, or None before that key.
        path: list[str | None] = []
        quoted = taking = found = False
        # The number of open brackets inside a value whose keys do not matter, and the path of an array just opened.
        depth, opened = 0, None
        for block in whole_escapes(blocks):
            begin = 0
            for match in TOKEN.finditer(block):
                token = match[0]
                if quoted:
                    quoted = token != b'"'
                    if not quoted and not depth and path and path[-1] is None:
                        path[-1] = self._read_key(block[begin : match.end()], len(path))
                        begin = match.end()
                    continue
                if opened is not None:
                    # The scan has no token for a number, so [1] would look empty.
                    self._note_array(opened, b"0" if block[begin : match.start()].strip() else token)
                    opened = None
                quoted = token == b'"'
                if depth:
                    depth += (token in b"[{") - (token in b"]}")
                    if taking and (not depth or (depth == 1 and token == b"," and path)):
                        element = self._cut(block[begin : match.start() if path else match.end()])
                        begin, taking = match.end(), bool(depth)
                        if element.text or depth:
                            yield element
                    continue
                if quoted and not path:
                    continue
                before, begin = self._cut(block[begin : match.start()]), match.start()
                if not path and before.text:
                    yield before
                if not path and (token == b"[" or (token == b"{" and self._key == WHOLE)):
                    depth, taking = 1, True
                    continue
                if not quoted:
                    begin = match.end()
                if token == b"{" and len(path) < _MAX_PATH:
                    if not path:
                        self.started, found = self.started + 1, False
                    path.append(None)
                elif token in b"[{":
                    depth, opened = 1, ".".join(map(str, path))
                    taking = opened == self._key and token == b"["
                    found = found or taking
                elif token == b",":
                    path[-1:] = [None] if path else []
                elif token == b"}" and path:
                    path.pop()
                    self.ended += not path
                    if not path and not found and self._key is not None:
                        raise Unreadable(f"line {self._line}: the object has no array {self._key!r}")
                elif not quoted:
                    raise Unreadable(f"line {self._line}: unexpected {token.decode('latin-1')!r}")
                if self._key is None and self.started > 1:
                    return
            self._keep(block[begin:])
        if depth or path or self._size:
            raise Unreadable(f"line {self._line}: the input ends in the middle of a JSON value")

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
    # An array of lists, or an empty one, is more often an ordinary argument.
    plain = [path for path, token in first.arrays.items() if token in b"[]" and path in _WRAPPERS]
    if first.started > 1 or not (candidates := arrays or plain):
        return WHOLE
    [path, *others] = candidates
    is_alone = all(f"{path}.".startswith(f"{key}.") or _PAGING.fullmatch(key) for key in first.keys)
    if not others and (is_alone or (arrays and path in _WRAPPERS and "id" not in first.keys)):
        return path
    raise InputRefused(
        f"The file is one object with an array at {listed(candidates)}. Use --json-key KEY to import the elements of "
        f"an array, or --json-key {WHOLE} to import the object as one job. "
        "To change the file, keep only the array of rows."
    )


def check_single_object(text: bytes, warn: Callable[[str], None]) -> None:
    """Raise InputRefused if the text is one object that holds a table, by row or by column. Warn if it may be one."""
    try:
        whole = orjson.loads(text.decode("latin-1"))
    except ValueError:
        return
    values = list(whole.values())
    as_one = f"--json-key {WHOLE} to import the object as one job"
    if values and all(type(value) is dict and value for value in values):
        shared = set(values[0]).intersection(*values)
        is_numbered = all(re.search(r"\d", key) for key in whole) or all(map(str.isdigit, shared))
        if 2 * len(shared) <= min(map(len, values)) or (len(values) == 1 and not is_numbered):
            return
        if len(values) > 3 or (is_numbered and len(values) > 1):
            raise InputRefused(
                "The file is one object that seems to hold a table. Convert it to an array of rows, with "
                f"""jq '[.[]]' or pandas' to_json(orient="records"), or use {as_one}."""
            )
    elif len(values) < 2 or not all(type(value) is list and len(value) == len(values[0]) > 1 for value in values):
        return
    warn(f"one job is made of the whole file, although it may hold a table. To confirm this, use {as_one}.")
