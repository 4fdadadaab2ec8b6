"""Removes the values that are masked in a job's arguments from its other texts. `masked_jobs` finds them."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import quote, quote_plus

from batchq.core.reporting.masking import MASK
from batchq.core.util.text import utf8

#: A shorter value also occurs in ordinary text, so it is masked only as an argument.
MIN_SECRET = 6
#: Excerpts, validators and error trackers put this where they have cut a text.
_CUT = re.compile(r"(…|\.\.\.)")
#: A text of this length may have been cut without a mark, as the start of a response is.
_MIN_UNMARKED_CUT = 100
#: What is left of a secret beside a cut is removed if it has this many characters.
_MIN_REST = 4
#: The jobs of a batch call share their error and its traceback.
_CACHED_TEXTS = 8


class Secrets:
    """`find` returns each secret with the text to show in its place. It is called on first use, which few jobs have."""

    def __init__(self, find: Callable[[], Mapping[str, str]] = dict) -> None:
        self._find = find
        self._found: dict[str, str] | None = None
        self._cleaned: dict[str, str] = {}

    @classmethod
    def of_all(cls, rows: Sequence[bytes], of_one: Callable[[bytes], Secrets]) -> Secrets:
        return cls(lambda: {secret: shown for row in rows for secret, shown in of_one(row)._find().items()})

    @property
    def _shown(self) -> dict[str, str]:
        """The longest comes first, because it may contain another. `cached_property` would hold a lock at a fork."""
        if self._found is None:
            found = self._find()
            self._found = {secret: found[secret] for secret in sorted(found, key=len, reverse=True)} if found else {}
        return self._found

    def __bool__(self) -> bool:
        return bool(self._shown)

    def remove(self, text: str) -> str:
        """Return the text without the secrets, and without what a cut has left of one."""
        if not self._shown or len(text) < _MIN_REST:
            return text
        if (cleaned := self._cleaned.get(text)) is None:
            if len(self._cleaned) >= _CACHED_TEXTS:
                self._cleaned.clear()
            cleaned = self._cleaned[text] = _replace(text, self._shown)
        return cleaned

    def remove_from(self, value: Any) -> Any:
        """Return a JSON value without the secrets. It is copied only if it has one. Other objects in it are kept."""
        texts = list(_texts(value, set()))
        if not texts or not self._shown:
            return value
        # This keeps a value with many strings and many secrets from taking quadratic time.
        whole, has_cut = "\n".join(texts), any(map(_may_be_cut, texts))
        present = {one: shown for one, shown in self._shown.items() if _may_be_in(whole, one, has_cut=has_cut)}
        return _copy(value, present, ()) if present else value


NO_SECRETS = Secrets()


def spellings(secret: str) -> set[str]:
    """Return the ways in which Python, JSON and URLs write a text."""
    if secret.isascii() and secret.isalnum():
        return {secret}
    text = utf8(secret)
    # `repr` escapes a single quote only in a text that also has a double one.
    in_python = repr(secret)[1:-1], repr(f'{secret}"')[1:-2], repr(text.encode())[2:-1]
    in_json = json.dumps(secret)[1:-1], json.dumps(secret, ensure_ascii=False)[1:-1]
    return {secret, *in_python, *in_json, quote(text), quote(text, safe=""), quote_plus(text)}


def _may_be_cut(text: str) -> bool:
    return len(text) >= _MIN_UNMARKED_CUT or "…" in text or "..." in text


def _may_be_in(text: str, secret: str, *, has_cut: bool) -> bool:
    if has_cut:
        return secret[:_MIN_REST] in text or secret[-_MIN_REST:] in text
    return secret in text


def _replace(text: str, shown: Mapping[str, str]) -> str:
    for secret, replacement in shown.items():
        text = text.replace(secret, replacement)
    if not _may_be_cut(text):
        return text
    starts = [secret for secret, replacement in shown.items() if replacement == MASK]
    if len(text) >= _MIN_UNMARKED_CUT:
        text = _without_start_of(starts, text)
    parts = _CUT.split(text)
    for cut in range(1, len(parts), 2):
        parts[cut - 1] = _without_start_of(starts, parts[cut - 1])
        parts[cut + 1] = _without_start_of((one[::-1] for one in starts), parts[cut + 1][::-1])[::-1]
    return "".join(parts)


def _without_start_of(secrets: Iterable[str], text: str) -> str:
    """Mask the start of a secret at the end of a text."""
    for secret in secrets:
        start = max(0, len(text) - len(secret))
        while (start := text.find(secret[:_MIN_REST], start)) >= 0:
            if secret.startswith(text[start:]):
                return text[:start] + MASK
            start += 1
    return text


def _texts(value: Any, seen: set[int]) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list | tuple) and id(value) not in seen:
        seen.add(id(value))
        for item in (*value, *value.values()) if isinstance(value, dict) else value:
            yield from _texts(item, seen)


def _copy(value: Any, shown: Mapping[str, str], parents: tuple[int, ...]) -> Any:
    if isinstance(value, str):
        return _replace(value, shown)
    if not isinstance(value, dict | list | tuple):
        return value
    # An event for Sentry has the application's own objects, which may contain themselves.
    if id(value) in parents:
        return MASK
    parents += (id(value),)
    if not isinstance(value, dict):
        return [_copy(item, shown, parents) for item in value]
    return {_shown_key(key, shown): _copy(item, shown, parents) for key, item in value.items()}


def _shown_key(key: Any, shown: Mapping[str, str]) -> Any:
    # A password such as "password" must not rename a field.
    return MASK if key in shown and not key.isalpha() else key
