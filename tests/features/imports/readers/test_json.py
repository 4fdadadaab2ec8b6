"""Reading NDJSON and JSON arrays: exact values, line numbers and malformed records."""

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from batchq.core.formats.payload import pack_arguments, parse
from batchq.features.imports.convert.build import JobTerms, arguments_builder
from batchq.features.imports.readers.json_rows import Shapes, read_array, read_json, read_ndjson
from batchq.features.imports.readers.rows import Row, Unreadable, UnreadableRow
from tests.support.imports import Reader, split


def rows_of(
    data: bytes, *, array: bool, limit: int = 10_000, block: int = 0, kind: type | None = None
) -> list[Row | UnreadableRow]:
    step = block or len(data) or 1
    blocks = iter([data[at : at + step] for at in range(0, len(data), step)])
    return list((read_array if array else read_ndjson)(blocks, Shapes(kind, "utf-8", "utf-8"), limit))


def read_until_error(rows: Iterator[Row | UnreadableRow]) -> tuple[list[Row | UnreadableRow], bool]:
    """Return the rows that were read, and whether reading ended with Unreadable."""
    found: list[Row | UnreadableRow] = []
    try:
        found.extend(rows)
    except Unreadable:
        return found, True
    return found, False


def test_objects_and_lists_cannot_be_mixed_in_one_file(read: Reader) -> None:
    good, bad = split(read("f.ndjson", b'[1]\n{"a":1}\n[2]\n'))
    assert good == [[1], [2]]
    assert bad == [(2, "expected a list as in line 1, found an object")]
    good, bad = split(read("f.ndjson", b'[1]\n{"a":1}\n', positional=False))
    assert good == [{"a": 1}]
    assert bad == [(1, "expected an object, found a list")]


@pytest.mark.parametrize(
    ("name", "data", "rows"),
    [
        ("f.json", b'[{"a":1},{"a":2}]', [{"a": 1}, {"a": 2}]),
        ("f.json", b' [\n {"a":1} ,\n {"a":2}\n]\n', [{"a": 1}, {"a": 2}]),
        ("f.json", b'{"a":1}\n{"a":2}\n', [{"a": 1}, {"a": 2}]),
        ("f", b'[{"a":1}]', [{"a": 1}]),
        ("f.jsonl", b"[1,2]\n[3]\n", [[1, 2], [3]]),
        ("f.json", b"[[1,2],[3]]", [[1, 2], [3]]),
        ("f.txt", b'\n  {"a":1}\n', [{"a": 1}]),
    ],
)
def test_format_is_detected_from_the_suffix_and_first_character(
    read: Reader, name: str, data: bytes, rows: list[Any]
) -> None:
    assert read.values(name, data) == rows


INVALID_LINES = [
    '{"a":1,"a":2}',
    '{"a":{"b":1,"b":2}}',
    '{"a" :1,"a"\t:2}',
    '{"a":"\\":","a":2}',
    '{"a":NaN}',
    '{"a":[Infinity]}',
    '{"a":-Infinity}',
    '{"a":1e999}',
    '{"a":18446744073709551616}',
    '{"a":-9223372036854775809}',
    '{"a":"\\ud800"}',
    '{"a":1}}',
    '{"a":01}',
    "{'a':1}",
    '{"a":"\x01"}',
    '{"a":' + "[" * 300 + "]" * 300 + "}",
    "[" * 100_000,
    '{"a":' * 100_000,
]


@pytest.mark.parametrize("text", INVALID_LINES, ids=range(len(INVALID_LINES)))
def test_invalid_or_lossy_json_rejects_only_its_line(text: str) -> None:
    good, bad = split(rows_of(b'{"ok":1}\n' + text.encode() + b'\n{"ok":2}\n', array=False, limit=10**6))
    assert good == [{"ok": 1}, {"ok": 2}]
    assert [line for line, _ in bad] == [2]


_json = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(st.characters(exclude_categories=["Cs"]), max_size=8),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(st.text(st.characters(exclude_categories=["Cs"]), max_size=4), inner, max_size=4)
    ),
    max_leaves=12,
)


@pytest.mark.gate
@given(_json, st.booleans(), st.sampled_from([None, (",", ":"), (" , ", " : ")]))
def test_fast_parser_agrees_with_the_strict_parser(value: Any, ascii_only: bool, separators: Any) -> None:
    text = json.dumps(value, ensure_ascii=ascii_only, separators=separators).encode()
    fast, strict = read_json(text), parse(text)
    assert repr(fast) == repr(strict)


@pytest.mark.gate
@given(st.lists(_json, max_size=6), st.integers(1, 30), st.sampled_from([None, 1]))
def test_array_is_split_into_its_elements_at_any_block_size(values: list[Any], block: int, indent: int | None) -> None:
    text = json.dumps(values, indent=indent, ensure_ascii=False).encode()
    found = rows_of(text, array=True, block=block)
    shaped = [item for item in found if isinstance(item, Row) or "expected" in item.reason]
    assert len(found) == len(values) == len(shaped)
    kind = next((type(value) for value in values if type(value) in (dict, list)), None)
    assert [item.value for item in found if isinstance(item, Row)] == [value for value in values if type(value) is kind]


@pytest.mark.parametrize("block", [0, 1, 5])
def test_malformed_element_is_rejected_with_its_lines_and_reading_continues(block: int) -> None:
    data = b'[\n{"a":1},\n{"a":},\n{"a":\n1,"a":2},\n{"a":3}\n]'
    found = rows_of(data, array=True, block=block)
    good, bad = split(found)
    assert good == [{"a": 1}, {"a": 3}]
    assert [line for line, _ in bad] == [3, 4]
    assert isinstance(found[2], UnreadableRow)
    assert (found[2].last, found[2].reason) == (5, "JSON: the key 'a' appears twice in one object")


@pytest.mark.parametrize("block", [0, 1, 64])
def test_oversized_element_is_rejected_with_its_size_and_reading_continues(block: int) -> None:
    data = b'[{"a":1},\n{"a":"' + b"[x,\\n\n" * 500 + b'"},\n{"a":2}\n,3]'
    found = rows_of(data, array=True, block=block, limit=1000)
    good, bad = split(found)
    assert good == [{"a": 1}, {"a": 2}]
    assert [line for line, _ in bad] == [2, 504]
    assert isinstance(found[1], UnreadableRow)
    assert "limit of 1000" in found[1].reason
    assert (found[1].size, found[1].last) == (3008, 502)


@pytest.mark.parametrize(
    ("data", "rows"),
    [
        (b'[{"a":1},{"a":2', 1),
        (b'[{"a":1},{"a":2}', 1),
        (b'[{"a":1},"', 1),
        (b'[{"a":1}] x', 1),
        (b"[1]\n[2]\n", 0),
        (b"x[1]", 0),
        (b'{"a":[1]}', 0),
    ],
)
@pytest.mark.parametrize("block", [0, 1])
def test_malformed_array_yields_the_earlier_rows_and_then_raises(data: bytes, rows: int, block: int) -> None:
    step = block or len(data)
    blocks = iter([data[at : at + step] for at in range(0, len(data), step)])
    found, unreadable = read_until_error(read_array(blocks, Shapes(None, "utf-8", "utf-8"), 1000))
    assert unreadable
    assert sum(isinstance(item, Row) for item in found) == rows


@given(st.binary(max_size=120), st.integers(1, 20), st.booleans())
@pytest.mark.gate
def test_arbitrary_bytes_give_the_same_rows_at_any_block_size(data: bytes, block: int, array: bool) -> None:

    def outcome(size: int) -> tuple[list[tuple[type, int]], bool]:
        step = size or len(data) or 1
        blocks = iter([data[at : at + step] for at in range(0, len(data), step)])
        found, unreadable = read_until_error(
            (read_array if array else read_ndjson)(blocks, Shapes(None, "utf-8", "utf-8"), 40)
        )
        return [(type(item), item.line) for item in found], unreadable

    assert outcome(block) == outcome(0)


def test_import_and_enqueue_have_the_same_nesting_limit() -> None:
    build = arguments_builder(JobTerms(job="echo", queue="q"))
    for opening, closing in (("[", "]"), ('{"a":', "}")):
        for depth in range(240, 260):
            text = '{"a":' + opening * depth + "1" + closing * depth + "}"
            [found] = rows_of(text.encode(), array=False)
            assert accepts(lambda found=found: build(found.value)) == accepts(  # type: ignore[misc]
                lambda text=text: pack_arguments((), parse(text))  # type: ignore[misc]
            )


def accepts(make: Callable[[], object]) -> bool:
    try:
        make()
    except ValueError, TypeError, AttributeError:
        return False
    return True
