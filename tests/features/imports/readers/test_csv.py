"""Reading CSV and TSV: dialects, headers, types and malformed rows."""

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from batchq.features.imports.readers.columns import check_names
from batchq.features.imports.readers.csv_rows import CsvRows
from batchq.features.imports.readers.dialect import Dialect, detect_dialect
from batchq.features.imports.readers.options import ReaderOptions
from batchq.features.imports.readers.rows import InputRefused, Row, UnreadableRow
from tests.support.imports import Reader, split


def rows_of(data: bytes, *, limit: int = 1000, block: int = 0, delimiter: str = ",") -> list[Row | UnreadableRow]:
    """Parse the bytes in blocks of the given size."""
    step = block or len(data) or 1
    blocks = (data[at : at + step] for at in range(0, len(data), step))
    return list(CsvRows(blocks, Dialect(delimiter), ReaderOptions(max_payload=limit // 4)))


@pytest.mark.parametrize(
    ("head", "delimiter"),
    [
        ("a,b,c\n1,2,3\n", ","),
        ("a;b;c\n1,5;2,5;3,5\n", ";"),
        ("a\tb\n1\t2,5\n", "\t"),
        ("a|b\n1|2\n", "|"),
        ('name,"note; long"\nx,"a;b;c"\n', ","),
        ("one\n1,5\n2,5\n", ","),
        ("", ","),
        ('a,b\n"never closed\n', ","),
    ],
)
def test_delimiter_is_detected_from_the_cell_count_of_the_header(head: str, delimiter: str) -> None:
    assert detect_dialect(head.splitlines(True), ReaderOptions(), ",").delimiter == delimiter


def test_explicit_options_override_detection(read: Reader) -> None:
    data = b"a,b;c\n'x;y';z\n"
    assert read.values("f.csv", data, delimiter=";", quote="'") == [{"a,b": "x;y", "c": "z"}]
    assert read.values("f.csv", b"1,2\n3,4\n", header=False) == [["1", "2"], ["3", "4"]]
    assert read.values("f.csv", b"1,2\n", columns=("a", "b")) == [{"a": "1", "b": "2"}]
    assert read.values("f.csv", b"x,y\n1,2\n", columns=("a", "b"), header=True) == [{"a": "1", "b": "2"}]
    assert read.values("f.csv", b"x,y\n1,2\n", positional=True) == [["1", "2"]]
    assert read.values("f.csv", b'x,y\n1,"2\n', quote="") == [{"x": "1", "y": '"2'}]
    assert read.values("f.tsv", b"x\ty,z\n1\t2,3\n") == [{"x": "1", "y,z": "2,3"}]


@pytest.mark.parametrize(
    "names",
    [
        ["a", "a"],
        ["a", "A"],
        ["a", " a "],
        ["a", ""],
        ["a", " "],
        ["queue", "queue"],
        ["\ufb01x", "fix"],
        ["a b", "a  b"],
    ],
)
def test_duplicate_blank_or_similar_column_names_are_refused(names: list[str]) -> None:
    with pytest.raises(InputRefused, match="Invalid header"):
        check_names(names)


def test_column_names_are_stripped() -> None:
    assert check_names(["a", " b", "c d "]) == ["a", "b", "c d"]


@pytest.mark.parametrize("block", [0, 1, 7])
def test_line_numbers_count_blank_lines_and_newlines_inside_quotes(block: int) -> None:
    data = b'a,b\r\n1,"x\r\ny"\r\n\n2\n3,"z\nz"\r4,4\n5\n'
    good, bad = split(rows_of(data, block=block))
    assert [row["b"] for row in good] == ["x\r\ny", "z\nz", "4"]
    assert [line for line, _ in bad] == [5, 9]


def test_stray_quote_rejects_only_its_own_row() -> None:
    at_end = b'a,b\n1,2\n3,"4\n5,6\n7,8\n'
    good, bad = split(rows_of(at_end))
    assert [row["a"] for row in good] == ["1", "5", "7"]
    assert bad == [(3, "a quote is opened and not closed")]
    by_another = b'a,b\n1,2\n3,"4\n5,"6"\n7,8\n'
    good, bad = split(rows_of(by_another))
    assert [row["a"] for row in good] == ["1", "5", "7"]
    assert [line for line, _ in bad] == [3]


def test_lines_that_may_belong_to_an_unclosed_quote_are_rejected_together() -> None:
    data = b'a,b\n1,"a letter, in\nseveral lines\n2,3\n'
    found = rows_of(data)
    assert [type(item) for item in found] == [UnreadableRow]
    [bad] = found
    assert isinstance(bad, UnreadableRow)
    assert (bad.line, bad.last, b"".join(bad.raw)) == (2, 4, data[4:])


def test_unclosed_quote_in_a_single_column_rejects_all_following_lines() -> None:
    """With one column, every line is a valid row, so rows cannot be distinguished from the lines of a cell."""
    [bad] = rows_of(b'a\n"x\ny\nz\n')
    assert isinstance(bad, UnreadableRow)
    assert (bad.line, bad.last) == (2, 4)


def test_unescaped_quote_inside_a_quoted_cell_rejects_the_row() -> None:
    good, bad = split(rows_of(b'a,b\n1,"say "no""\n2,3\n'))
    assert [row["a"] for row in good] == ["2"]
    assert bad == [(2, "a closing quote is followed by more text; a quote inside a quoted cell is written twice")]


@pytest.mark.parametrize("block", [0, 1, 100])
def test_oversized_rows_are_rejected_and_reading_continues(block: int) -> None:
    long = b"x" * 1500
    lines = b"line, line, line\n" * 100
    data = b'a,b\n1,2\n3,"' + long + b'"\n4,5\n6,"' + lines + b'"\n7,8\n9,"' + long + b"\n10,11\n"
    good, bad = split(rows_of(data, block=block))
    assert [row["a"] for row in good] == ["1", "4", "7"]
    assert [line for line, _ in bad] == [3, 5, 107]
    assert "limit of 1000" in bad[0][1]
    assert "limit of 1000" in bad[1][1]
    assert "not closed before the end" in bad[2][1]


def test_rows_after_a_stray_quote_are_recovered_beyond_the_size_limit() -> None:
    data = b'a,b\n0,"\n' + b"".join(b"%d,x\n" % n for n in range(1, 1001))
    good, bad = split(rows_of(data))
    assert [line for line, _ in bad] == [2]
    assert [row["a"] for row in good] == [str(n) for n in range(1, 1001)]


def test_invalid_utf8_or_nul_byte_rejects_only_its_row() -> None:
    good, bad = split(rows_of(b"a,b\n1,\xff\n2,3\n4,\0\n5,6\n"))
    assert [row["a"] for row in good] == ["2", "5"]
    assert bad[0] == (2, "invalid utf-8 at byte 2 of line 2")
    assert bad[1] == (4, "a NUL byte in line 4")


def test_only_columns_with_a_declared_type_are_converted(read: Reader) -> None:
    data = b'i,f,b,j,d,s\n007,1.50,yes,"[1,{""a"":2}]",2030-01-31,007\n,,,,,\nx,1,no,1,2030-01-31,s\n'
    types = "i:int,f:float,b:bool,j:json,d:date"
    good, bad = split(read("f.csv", data, types=types))
    assert good == [{"i": 7, "f": 1.5, "b": True, "j": [1, {"a": 2}], "d": "2030-01-31", "s": "007"}]
    assert bad == [
        (4, "column i: expected a whole number, found 'x'"),
    ]
    assert read.values("f.csv", b"a,b\n1,\n", types="a:int?,b:int?") == [{"a": 1, "b": None}]
    assert read.values("f.csv", b"1,2\n", header=False, types="2:int") == [["1", 2]]


@pytest.mark.parametrize(
    ("kind", "cell"),
    [
        ("int", "1.5"),
        ("int", "1e3"),
        ("int", "1_000"),
        ("int", "\u0661"),
        ("int", str(2**64)),
        ("int", ""),
        ("float", "nan"),
        ("float", "inf"),
        ("float", "1e999"),
        ("float", "1,5,5"),
        ("bool", "maybe"),
        ("json", "{'a': 1}"),
        ("json", '{""a"": 1, ""a"": 2}'),
        ("json", "NaN"),
        ("date", "31.02.2030"),
    ],
)
def test_cell_that_does_not_match_its_type_is_rejected(read: Reader, kind: str, cell: str) -> None:
    good, bad = split(read("f.csv", f'a,b\n"{cell}",1\n'.encode(), types=f"a:{kind}"))
    assert good == []
    assert bad[0][1].startswith("column a: ")


@pytest.mark.parametrize("types", ["a", "a:", "a:number", "z:int", "a:int,a:str", ""])
def test_invalid_types_option_is_refused(read: Reader, types: str) -> None:
    with pytest.raises(InputRefused, match="--types"):
        read("f.csv", b"a,b\n1,2\n", types=types)


_cells = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=12)


@pytest.mark.gate
@given(st.lists(st.lists(_cells, min_size=2, max_size=2), max_size=12), st.integers(1, 40), st.sampled_from(",;\t|"))
def test_output_of_the_csv_module_is_read_back_at_any_block_size(
    table: list[list[str]], block: int, delimiter: str
) -> None:
    import csv
    import io

    text = io.StringIO(newline="")
    csv.writer(text, delimiter=delimiter, quoting=csv.QUOTE_ALL).writerows([["p", "q"], *table])
    found = rows_of(text.getvalue().encode(), block=block, delimiter=delimiter, limit=100_000)
    expected = [row for row in table if any(row) and row != ["p", "q"]]
    assert [list(item.value.values()) for item in found if isinstance(item, Row)] == expected  # type: ignore[union-attr]
    assert len(found) == sum(map(any, table))


@given(st.binary(max_size=200), st.integers(1, 20))
@pytest.mark.gate
def test_arbitrary_bytes_give_the_same_rows_at_any_block_size(data: bytes, block: int) -> None:
    try:
        found = rows_of(b"p,q\n" + data, block=block, limit=40)
    except InputRefused:
        return
    lines = [item.line for item in found]
    assert lines == sorted(lines)
    assert len(set(lines)) == len(lines)
    whole = rows_of(b"p,q\n" + data, limit=40)
    assert [(type(a), a.line) for a in found] == [(type(b), b.line) for b in whole]


@pytest.mark.process
def test_recovery_from_an_unclosed_quote_uses_bounded_memory() -> None:
    """The reader may buffer the text of the lines up to the size limit, but not their parsed cells too."""
    limit = 40_000
    data = b'a,b\n1,"\n' + b"x,y\n" * (limit // 2)
    tracemalloc.start()
    try:
        found = CsvRows(
            (data[at : at + 4096] for at in range(0, len(data), 4096)),
            Dialect(),
            ReaderOptions(max_payload=limit // 4),
        )
        assert sum(isinstance(row, Row) for row in found) == limit // 2
        # A line of four bytes takes about 40 as an object, and another 80 as a list of cells.
        assert tracemalloc.get_traced_memory()[1] < 33 * limit
    finally:
        tracemalloc.stop()
