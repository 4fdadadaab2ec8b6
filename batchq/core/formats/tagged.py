"""Tagged JSON, for four kinds of value that JSON lacks: bytes, NumPy arrays, NaN or infinity, and big integers.

    {"$batchq":"array","dtype":"<f8","shape":[2,3],"size":48,"data":"<Base64>"}
    {"$batchq":"bytes","size":5000000,"blob":"<name>","offset":0}

A value that is too large for the store has a tag too. Its JSON is in a blob, and `inner` lists the blobs of its tags.

    {"$batchq":"json","size":5000000,"blob":"<name>","offset":0,"tagged":true,"inner":["<name>"]}

Tags are read only in an argument or a result that is marked as tagged, so other data may use the same key. Inside a
marked value, such a dict is stored as a list of pairs. NumPy is never imported, and nothing is unpickled.
"""

import math
import re
import sys
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable
from functools import partial
from typing import Any

from batchq.core.formats.blobs import Blobs
from batchq.core.formats.payload import MAX_DEPTH, pack, try_pack_shallow
from batchq.core.util.json import orjson

TAG = "$batchq"
#: If a value's bytes and arrays total more, they go to a blob. As Base64, less fits the default `result_max`.
INLINE_BYTES = 32 << 10

#: The types whose bytes are their value. Those of an object array are addresses.
_DTYPE = re.compile(r"[<>|]([biufcmMSU])([1-9]\d{0,8})(\[\w{1,12}\])?")
_NUMBERS = {"i": "int", "u": "uint", "f": "float", "c": "complex"}

Tag = dict[str, Any]


def array_types() -> tuple[Any, ...]:
    return (sys.modules["numpy"].ndarray,) if hasattr(sys.modules.get("numpy"), "ndarray") else ()


def needs_tag(value: Any) -> bool:
    kind = type(value)
    if kind is float:
        return not math.isfinite(value)
    if kind is int:
        return not -(2**63) <= value < 2**64
    return kind is bytes or (kind in array_types() and _is_standard(value.dtype))


def _is_standard(dtype: Any) -> bool:
    """Return whether a dtype can be rebuilt from its name.

    The name of an extension type, such as float8_e5m2, may be invalid or may be that of another type.
    """
    try:
        return bool(_DTYPE.fullmatch(dtype.str) and sys.modules["numpy"].dtype(dtype.str) == dtype)
    except TypeError:
        return False


def pack_tagged(value: Any, path: str, blobs: Blobs) -> tuple[bytes, bool]:
    """Like `pack`, but also for the four kinds. Return the JSON and whether it has tags. May raise BlobError."""
    if (plain := try_pack_shallow(value)) is not None:
        return plain, False
    found: list[tuple[Tag, Any]] = []
    tagged = _replace(value, found, path, MAX_DEPTH)
    if not found:
        return pack(value, path), False
    # The contents are added after this check, which would copy them twice.
    pack(tagged, path)
    contents = [(tag, _bytes_of(one)) for tag, one in found if "size" in tag]
    if sum(len(data) for _, data in contents) > INLINE_BYTES and blobs.folder():
        name, offset = blobs.write(data for _, data in contents), 0
        for tag, data in contents:
            tag.update(blob=name, offset=offset)
            offset += len(data)
    else:
        for tag, data in contents:
            tag["data"] = b2a_base64(data, newline=False).decode()
    return orjson.dumps(tagged), True


def move_to_blob(data: bytes, blobs: Blobs, *, is_tagged: bool) -> bytes:
    """Write JSON to a blob, and return the tag that replaces it. Raises BlobError."""
    # `batchq clean-blobs` looks for names only in the store.
    inner = sorted(blob_names(orjson.loads(data))) if is_tagged else []
    tag = {TAG: "json", "size": len(data), "blob": blobs.write([data]), "offset": 0}
    return orjson.dumps(tag | {"tagged": is_tagged, "inner": inner})


def untag(tagged: Any, blobs: Blobs) -> Any:
    """Restore a value that `pack_tagged` has tagged. Raises TypeError, ValueError or BlobError."""
    return _map_tags(tagged, partial(_read, blobs=blobs))


def escape(plain: Any) -> Any:
    """Prepare plain JSON to become part of a tagged value."""
    return _replace(plain, [], "result", MAX_DEPTH)


def with_summaries(tagged: Any, blobs: Blobs | None = None) -> Any:
    """Replace each tag with a short description. With `blobs`, JSON is read instead, which raises like `untag`."""

    def show(tag: Tag) -> Any:
        if blobs is None or tag[TAG] != "json":
            return _describe_tag(tag)
        value = orjson.loads(_contents(tag, blobs))
        return _map_tags(value, show) if tag.get("tagged") else value

    return _map_tags(tagged, show)


def describe(value: Any) -> str:
    """Summarize a value for which `needs_tag` is true."""
    return _describe_tag(_tag_of(value))


def blob_names(tagged: Any) -> set[str]:
    tags: list[Tag] = []
    _map_tags(tagged, tags.append)
    with_blob = [tag for tag in tags if "blob" in tag]
    return {str(name) for tag in with_blob for name in (tag["blob"], *tag.get("inner", ()))}


def _replace(value: Any, found: list[tuple[Tag, Any]], path: str, depth: int) -> Any:
    """Copy a value, with tags in the place of the four kinds. Each is added to `found`."""
    if depth < 0:
        raise ValueError(f"{path}: nested deeper than {MAX_DEPTH} levels; flatten it, or send the path of a file")
    if type(value) is list:
        return [_replace(item, found, path, depth - 1) for item in value]
    if type(value) is dict:
        copy = {key: _replace(item, found, path, depth - 1) for key, item in value.items()}
        return {TAG: "dict", "data": [{key: item} for key, item in copy.items()]} if TAG in copy else copy
    if not needs_tag(value):
        return value
    found.append((tag := _tag_of(value), value))
    return tag


def _tag_of(value: Any) -> Tag:
    if type(value) is float:
        return {TAG: "float", "data": repr(value)}
    if type(value) is int:
        # Decimal conversion is quadratic, and Python limits it to 4,300 digits.
        return {TAG: "int", "data": hex(value)}
    if type(value) is bytes:
        return {TAG: "bytes", "size": len(value)}
    return {TAG: "array", "dtype": value.dtype.str, "shape": list(value.shape), "size": value.nbytes}


def _bytes_of(value: Any) -> bytes | memoryview:
    return value if type(value) is bytes else memoryview(value.ravel().view("u1"))


def _map_tags(tagged: Any, function: Callable[[Tag], Any]) -> Any:
    if type(tagged) is list:
        return [_map_tags(item, function) for item in tagged]
    if type(tagged) is not dict:
        return tagged
    match tagged:
        case {"$batchq": "dict", "data": list(pairs)} if all(type(pair) is dict for pair in pairs):
            return {key: _map_tags(item, function) for pair in pairs for key, item in pair.items()}
        case {"$batchq": _}:
            return function(tagged)
    return {key: _map_tags(item, function) for key, item in tagged.items()}


def _read(tag: Tag, blobs: Blobs) -> Any:
    match tag[TAG], tag:
        case "float", {"data": str(data)}:
            return float(data)
        case "int", {"data": str(data)}:
            return int(data, 16)
        case "bytes", _:
            return bytes(_contents(tag, blobs))
        case "json", {"tagged": bool(is_tagged)}:
            value = orjson.loads(_contents(tag, blobs))
            return untag(value, blobs) if is_tagged else value
        case "array", {"dtype": str(dtype), "shape": list(shape)} if _DTYPE.fullmatch(dtype):
            if not array_types():
                raise TypeError("the value is a NumPy array; add `import numpy` at the top of the app's module")
            return sys.modules["numpy"].frombuffer(_contents(tag, blobs), dtype).reshape(shape)
    raise _damaged()


def _contents(tag: Tag, blobs: Blobs) -> bytearray:
    match tag:
        case {"data": str(data)}:
            return bytearray(a2b_base64(data, strict_mode=True))
        case {"blob": str(name), "offset": int(offset), "size": int(size)}:
            return blobs.read(name, offset, size)
    raise _damaged()


def _damaged() -> ValueError:
    return ValueError(f"the value has a {TAG} tag that is damaged, or that needs a newer release")


def _describe_tag(tag: Tag) -> str:
    match tag[TAG], tag:
        case "float", {"data": "nan" | "inf" | "-inf" as data}:
            return f"<{data}>"
        case "int", {"data": str(data)}:
            return f"<int, {_size(len(data.lstrip('-0x')) // 2)}>"
        case "bytes" | "json" as kind, {"size": int(size)}:
            return f"<{kind}, {_size(size)}>"
        case "array", {"dtype": str(dtype), "shape": list(shape), "size": int(size)}:
            return f"<{_dtype_name(dtype)} {tuple(shape[:64])}, {_size(size)}>"
    return "<damaged value>"


def _dtype_name(dtype: str) -> str:
    if (match := _DTYPE.fullmatch(dtype)) and match[1] in _NUMBERS:
        return f"{_NUMBERS[match[1]]}{8 * int(match[2])}"
    return "bool" if dtype == "|b1" else dtype[1:20]


def _size(size: int) -> str:
    power = min(3, max(0, size.bit_length() - 1) // 10)
    return f"{round(size / 1024**power, 1):g} {('B', 'KiB', 'MiB', 'GiB')[power]}"
