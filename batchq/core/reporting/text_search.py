"""Finds text in the JSON of jobs and runs, ignoring case."""

import re
from functools import lru_cache

from batchq.core.util.json import orjson


def as_json(text: str) -> bytes:
    """Return text as it appears inside a JSON string."""
    return orjson.dumps(text.encode(errors="replace").decode())[1:-1]


def fold_case(data: bytes) -> bytes:
    return data.lower() if data.isascii() else data.decode(errors="replace").casefold().encode()


@lru_cache(maxsize=32)
def whole_word(text: str, *, joiners: bytes = b".-") -> re.Pattern[bytes]:
    """Return a pattern that finds the text in case-folded JSON, unless it is part of a longer word.

    `joiners` connect the parts of one word, so that 42 is not found in 1.42, nor acme in acme-eu.
    """
    word = re.escape(fold_case(as_json(text)))
    # The text comes first and its left side is checked afterwards, because a literal start is much faster to find.
    pattern = rb"%b(?!\w)(?:(?<!\w%b)|(?<=\\[nrt]%b))" % (word, word, word)
    if joiners:
        pattern += rb"(?![%b]\w)(?<!\w[%b]%b)" % (joiners, joiners, word)
    return re.compile(pattern)
