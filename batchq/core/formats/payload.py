"""Strict JSON for arguments and results: a value arrives unchanged, or it is refused with its path.

The check is a round trip through orjson. Members of int and str enums equal their value, so they pass it.
`pack` also accepts NumPy scalars and Django's choices, which it looks for only after the check has failed.
"""

import enum
import json
import math
import re
from codecs import BOM_UTF8
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from batchq.core.util.hints import unsendable_hint
from batchq.core.util.json import orjson
from batchq.core.util.scalars import equals_its_value, without_members, without_numpy

#: The maximum nesting of arguments, within orjson's limit.
MAX_DEPTH = 250

_OPTIONS = orjson.OPT_PASSTHROUGH_SUBCLASS | orjson.OPT_PASSTHROUGH_DATACLASS | orjson.OPT_PASSTHROUGH_DATETIME
_OR_ANNOTATE = ", or annotate the type in the handler"

#: Starts a stored result that was converted from its annotated type. JSON parsers skip it.
TYPED_RESULT = b" "
#: Starts a stored result that has tags, or follows TYPED_RESULT. See `batchq.core.formats.tagged`.
TAGGED_RESULT = b"\t"


def try_pack(value: Any) -> bytes | None:
    """Serialize a value, or return None if JSON would change it."""
    try:
        data = orjson.dumps(value, option=_OPTIONS)
        return data if orjson.loads(data) == value else None
    except TypeError, ValueError, RecursionError:
        return None


def try_pack_shallow(value: Any) -> bytes | None:
    """Like `try_pack`, but also return None if the nesting comes close to MAX_DEPTH."""
    # orjson refuses more than 255 levels, so with eight lists around the value, it measures the depth for us.
    data = try_pack([[[[[[[[value]]]]]]]])
    return data and data[8:-8]


def holds_enum(value: Any) -> bool:
    """Search a value that is valid JSON."""
    if type(value) in (list, dict):
        return any(map(holds_enum, value.values() if type(value) is dict else value))
    return isinstance(value, enum.Enum)


def pack(value: Any, name: str = "args") -> bytes:
    """Serialize a plain JSON value. An error message starts with the path, such as `args[0].when`.

    Raises TypeError for other types, and ValueError for NaN, integers beyond 64 bits, surrogates and deep nesting.
    """
    if (data := try_pack(value)) is not None:
        return data
    for convert in (without_numpy, without_members):
        value = convert(value)
        if (data := try_pack(value)) is not None:
            return data
    raise _error_for(value, name)


def pack_arguments(args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Return the end of a row: the arguments and the closing brace. Raises like `pack`."""
    if not args and not kwargs:
        return b"}"
    body: dict[str, Any] = {"args": [*args]} if args else {}
    if kwargs:
        body["kwargs"] = kwargs
    try:
        return b"," + pack(body, "arguments")[1:]
    except (TypeError, ValueError) as error:
        raise type(error)(str(error).removeprefix("arguments.")) from None


def pack_parsed_arguments(args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Pack arguments that were read from JSON.

    This is faster than `pack_arguments`, as only their depth can be invalid.
    """
    body: dict[str, Any] = {"args": args} if args else {}
    if kwargs:
        body["kwargs"] = kwargs
    try:
        return b"," + orjson.dumps(body)[1:] if body else b"}"
    except TypeError:
        raise _error_for(body, "arguments") from None


def tuples_as_lists(value: Any, depth: int = 0) -> Any:
    """Return a copy with a list in place of each tuple. Raises ValueError for deep nesting."""
    if depth > MAX_DEPTH:
        raise ValueError(f"the value is nested deeper than {MAX_DEPTH} levels")
    if type(value) is dict:
        return {key: tuples_as_lists(item, depth + 1) for key, item in value.items()}
    if type(value) is list or isinstance(value, tuple):
        return [tuples_as_lists(item, depth + 1) for item in value]
    return value


def plain_message(error: Exception) -> str:
    """Return the message of an error from `pack`, for a value that no annotation can describe."""
    return str(error).removesuffix(_OR_ANNOTATE)


def is_typed_result(stored: object) -> bool:
    return isinstance(stored, bytes) and stored.startswith(TYPED_RESULT)


def is_tagged_result(stored: object) -> bool:
    return isinstance(stored, bytes) and TAGGED_RESULT in stored[:2]


def result_suffix(stored: object) -> bytes:
    """Return the notes after a stored result. See `batchq.core.formats.result_notes`."""
    if isinstance(stored, bytes) and stored.endswith((b" ", b"\t")):
        return stored[len(stored.rstrip()) :]
    return b""


def result_prefix(*, is_typed: bool, is_tagged: bool) -> bytes:
    return (TYPED_RESULT if is_typed else b"") + (TAGGED_RESULT if is_tagged else b"")


def pack_fields(fields: dict[str, Any]) -> bytes:
    """Serialize fields for the middle of a row. Raises like `pack`."""
    try:
        return b"," + pack(fields, "job")[1:-1] if fields else b""
    except TypeError as error:
        raise TypeError(plain_message(error)) from None


def _error_for(value: Any, name: str) -> Exception:
    """Return an error that names the first value that cannot be sent."""
    for path, item, depth in _walk(value, name):
        if depth > MAX_DEPTH:
            return ValueError(
                f"{name}: nested deeper than {MAX_DEPTH} levels; flatten it, or store it elsewhere and send its path"
            )
        what = _problem_with(item)
        if what:
            return what[0](f"{path}: {what[1]}")
    return TypeError(f"{name}: JSON would change this value; send plain str, int, float, bool, None, list and dict")


def _problem_with(item: Any) -> tuple[type[Exception], str] | None:
    """Return why a value cannot be sent, ignoring its contents, or None."""
    kind = type(item)
    if isinstance(item, enum.Enum):
        return None if equals_its_value(item) else (TypeError, f"{kind.__name__} is not a JSON type; send its value")
    if kind is float:
        return None if math.isfinite(item) else (ValueError, f"{item} is not valid in JSON; send None or a string")
    if kind is int:
        if -(2**63) <= item < 2**64:
            return None
        return ValueError, "an integer beyond 64 bits; send it as a string"
    if kind is str:
        try:
            item.encode()
        except UnicodeEncodeError:
            return ValueError, "a string with a lone surrogate is not UTF-8; decode it with errors='replace'"
        return None
    if kind is dict:
        return _problem_with_keys(item)
    if item is None or kind in (bool, list):
        return None
    return TypeError, _explain_other_type(kind)


def _problem_with_keys(mapping: dict[Any, Any]) -> tuple[type[Exception], str] | None:
    for key in mapping:
        if type(key) is not str:
            found = f"the key {key!r:.60} has the type {type(key).__name__}"
            return TypeError, f"{found}; JSON keys are strings: send str(key)"
        if _problem_with(key):
            return ValueError, "a key with a lone surrogate is not UTF-8"
    return None


def _explain_other_type(kind: type) -> str:
    """Return why a type that JSON lacks cannot be sent, and what to send instead."""
    if kind is tuple:
        return f"a tuple would arrive as a list; send a list{_OR_ANNOTATE}"
    if hint := unsendable_hint(kind):
        return hint
    hints = {
        "datetime": "send isoformat()",
        "date": "send isoformat()",
        "Decimal": "send str(value)",
        "bytes": "send base64 text",
        "bytearray": "send base64 text",
        "set": "send sorted(value)",
        "frozenset": "send sorted(value)",
        "UUID": "send str(value)",
    }
    hint = hints.get(kind.__name__, "send plain JSON values")
    if hasattr(kind, "model_dump"):
        hint = 'send value.model_dump(mode="json")'
    return f"{kind.__name__} is not a JSON type; {hint}{_OR_ANNOTATE}"


def _walk(value: Any, name: str) -> Any:
    """Yield every nested value with its path and depth. Iterative, because the nesting may exceed the stack."""
    todo: list[tuple[str, Any, int]] = [(name, value, 1)]
    while todo:
        path, item, depth = todo.pop()
        yield path, item, depth
        if depth > MAX_DEPTH:
            return
        if type(item) is list:
            todo += reversed([(f"{path}[{i}]", inner, depth + 1) for i, inner in enumerate(item)])
        elif type(item) is dict:
            todo += reversed([(f"{path}.{key}", inner, depth + 1) for key, inner in item.items()])


# orjson can only misread numbers with many digits or an exponent, and a lone surrogate needs a \uD escape.
_RISKY = re.compile(rb"\d{17}|\d[eE]|\\u[dD]")


def _pairs(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    out = dict(pairs)
    if len(out) != len(pairs):
        keys = [key for key, _ in pairs]
        twice = next(key for key in keys if keys.count(key) > 1)
        raise ValueError(f"the key {twice!r:.60} appears twice in one object")
    return out


def _constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is not valid JSON")


_DECODER = json.JSONDecoder(object_pairs_hook=_pairs, parse_constant=_constant)


def parse(text: str | bytes, name: str = "JSON") -> Any:
    """Parse JSON from an outside source. Duplicate keys and numbers that cannot be stored exactly are refused.

    Raises ValueError with `name` and, for a syntax error, the line and column.
    """
    raw = text.encode("utf-8", "surrogatepass") if isinstance(text, str) else text
    if raw.startswith(BOM_UTF8):
        raise ValueError(f"{name}: unexpected UTF-8 BOM (byte order mark)")
    try:
        value = _DECODER.decode(raw.decode("utf-8"))
    except RecursionError:
        raise ValueError(f"{name}: nested deeper than {MAX_DEPTH} levels") from None
    except UnicodeDecodeError as error:
        raise ValueError(f"{name}: invalid UTF-8 at byte {error.start}") from None
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    if _RISKY.search(raw) or raw.count(b"[") + raw.count(b"{") > MAX_DEPTH:
        pack(value, name)
    return value
