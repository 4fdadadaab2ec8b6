"""Detecting the layout, encoding and value formats of a file, and refusing ambiguous files."""

import csv
import io
import json
from contextlib import suppress

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from batchq.features.imports.readers.formats import open_rows
from batchq.features.imports.readers.json_objects import Objects
from batchq.features.imports.readers.options import ReaderOptions
from batchq.features.imports.readers.rows import InputRefused, Unreadable
from batchq.features.imports.readers.source import BLOCK, InputSource
from tests.support.imports import split
from tests.support.workbooks import xlsx

PEOPLE = [{"id": "1", "name": "Ann"}, {"id": "2", "name": "Bo"}]
TABLE = "id,name\n1,Ann\n2,Bo\n"


@pytest.mark.parametrize(
    "text",
    [
        "Customers\n" + TABLE,
        "Customers,\n,\n" + TABLE,
        '"Best" customers\nMarch\nNorth\nDraft\n\n' + TABLE,
        "# Export\n# Region: north\n" + TABLE,
        "# Export, north\n" + TABLE,
        pytest.param("# Note\n" * 300 + TABLE, id="many comments"),
        "sep=,\n" + TABLE,
        TABLE + ",\n\n,\n",
        TABLE.replace("\n", ",\n"),
        TABLE.replace("\n", "\n\n"),
        TABLE.replace(",", ", "),
        "id,name\n1,Ann,\n2,Bo,\n",
        "id,name,\n1,Ann\n2,Bo\n",
        ",id,name\n0,1,Ann\n1,2,Bo\n",
        ",id,,name\n,1,,Ann\n,2,,Bo\n",
        'id,name\n1, "Ann"\n2, "Bo"\n',
        "id,name\n--,----\n1,Ann\n2,Bo\n",
        'id,name\n="1",Ann\n"=""2""",Bo\n',
        'id,name\n"1" ,"Ann"  \n"2" ,Bo\n',
        "'id','name'\n'1','Ann'\n'2','Bo'\n",
    ],
)
def test_table_is_read_from_common_layouts(read, text):
    for delimiter, encoding, end in [(",", "utf-8", "\n"), (";", "utf-8-sig", "\r\n"), ("\t", "utf-16", "\r")]:
        for name in ("f.csv", "f.tsv"):
            assert read.values(name, text.replace(",", delimiter).replace("\n", end).encode(encoding)) == PEOPLE


@pytest.mark.parametrize(
    ("text", "first"),
    [
        ("Item;Price, EUR\nTea;1,50\nJam;2,75\n", {"Item": "Tea", "Price, EUR": "1,50"}),
        ('#,code\n#1," 007"\n#2," 1,50"\n', {"#": "#1", "code": " 007"}),
        ("#,name\n1,Ann\n2,Bo\n", {"#": "1", "name": "Ann"}),
        ("#tag,name\n#a,Ann\nb,Bo\n", {"#tag": "#a", "name": "Ann"}),
        ("# id,name\n1,Ann\n", {"# id": "1", "name": "Ann"}),
        ("a,b\n1, x\n2, y\n", {"a": "1", "b": " x"}),
        ('a, b\n1, x\n2,"y, z"\n', {"a": "1", "b": "x"}),
        (",mpg\nMazda,21\nFiat,32\n", {"index": "Mazda", "mpg": "21"}),
        ('id,to\n1,"Main St\nSalem, OR"\n', {"id": "1", "to": "Main St\nSalem, OR"}),
        ("land,2024,2025\nPeru,3,4\nMali,5,6\n", {"land": "Peru", "2024": "3", "2025": "4"}),
        ("land,1/22/20\nPeru,3\n", {"land": "Peru", "1/22/20": "3"}),
        ("<DATE>,<OPEN>\n20260105,3\n", {"<DATE>": "20260105", "<OPEN>": "3"}),
        ('"Last, first"\n"Lee, Ann"\n', {"Last, first": "Lee, Ann"}),
        ('a,b\n1,"C:\\new\\"\n', {"a": "1", "b": "C:\\new\\"}),
        ('a,b\n1,"27\\", \\\\ \\n"\n', {"a": "1", "b": '27", \\ \\n'}),
        ("Source,X,\n\nland,2020,2021,\nPeru,1,2,\nMali,3,4,\n", {"land": "Peru", "2020": "1", "2021": "2"}),
    ],
)
def test_data_is_not_mistaken_for_layout(read, text, first):
    assert read.values("f.csv", text.encode())[0] == first


def test_decimal_commas_are_not_mistaken_for_delimiters(read):
    assert read.values("f.csv", b"Tea;1,50\nJam;2,75\n", columns=("a", "b"))[0] == {"a": "Tea", "b": "1,50"}
    assert read.values("f.csv", b"a;b, c\nx;1,5\n", types="b, c:float") == [{"a": "x", "b, c": 1.5}]


def test_repeated_header_and_unnamed_value_are_rejected(read):
    good, bad = split(read("f.csv", '\ufeff"id",name\n1,Ann,\n\ufeff"id",name\n2,Bo,\n3,Cy,\n4,Di,x\n'.encode()))
    assert [row["id"] for row in good] == ["1", "2", "3"]
    assert bad == [(3, "the header is repeated"), (6, "column 3 has a value but no name")]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("name", "data", "option", "first"),
    [
        ("f.csv", "a,b;c\nx,y;z\n", "--delimiter semicolon", {"a,b": "x,y", "c": "z"}),
        ("f.csv", "Staff\na;b\nx;y\n", "--skip-lines 1", {"a": "x", "b": "y"}),
        ("f.csv", "tags\na;b\nx;y\n", "--skip-lines 0", {"tags": "a;b"}),
        ("f.csv", "Author,Ann\n\n" + TABLE, "--skip-lines 2", PEOPLE[0]),
        ("f.tsv", 'a\tb\n1\t"x\n2\ty\n3\t12"\n', "--quote none", {"a": "1", "b": '"x'}),
        ("f.csv", "a\nЮля\n".encode("cp1251"), "--encoding cp1251", {"a": "Юля"}),
        ("f.csv", "a\nWałęsa Paweł Małysz\n".encode("cp1250"), "--encoding cp1250", {"a": "Wałęsa Paweł Małysz"}),
        ("f.csv", "a\nPlzeň\nDěčín\nPřerov\nTřebíč\n".encode("cp1250"), "--encoding cp1250", {"a": "Plzeň"}),
        ("f.csv", "7,ann@example.org\n8,bo@example.org\n", "--columns a,b", {"a": "7", "b": "ann@example.org"}),
        ("f.csv", "1,2026-01-05\n2,2026-01-06\n", "--header", {"1": "2", "2026-01-05": "2026-01-06"}),
        ("f.csv", "# a; b\nx; y; ; \nv; w; ; \n", "--skip-lines 0", {"# a": "x", "b": "y"}),
        ("f.txt", "id~name\n1~Ann\n", "--delimiter ~", PEOPLE[0]),
        ("f.csv", '"id,name"\n"1,Ann"\n', "--delimiter comma", {"id,name": "1,Ann"}),
        ("f.csv", "a,b,c\n1,x\n2,y\n", "--short-rows", {"a": "1", "b": "x", "c": ""}),
        ("f.csv", "Made on Monday, 5 May, at noon\n" + TABLE, "--skip-lines 1", PEOPLE[0]),
        pytest.param("f.csv", "Title\n" * 250 + TABLE.replace(",", ";"), "--skip-lines 250", PEOPLE[0], id="titles"),
        ("f.xml", "<people>\n<person/>\n", "--format csv", {"<people>": "<person/>"}),
        ("f.json", '{"a":{"0":1},"b":{"0":2}}', "--json-key .", {"a": {"0": 1}, "b": {"0": 2}}),
        ("f.json", '{"u1":{"a":1},\n"u2":{"a":2}}', "--json-key .", {"u1": {"a": 1}, "u2": {"a": 2}}),
        ("f.xls", "<html>\n<table>\n", "--format csv", {"<html>": "<table>"}),
        ("f.jsonl", json.dumps(PEOPLE), "--format json", PEOPLE[0]),
        ("f.json", '{"order":1,"items":[{"a":1}]}', "--json-key items", {"a": 1}),
        ("f.json", '{"order":1,"items":[{"a":1}]}', "--json-key .", {"order": 1, "items": [{"a": 1}]}),
    ],
)
def test_ambiguous_file_is_refused_until_an_option_resolves_it(spool, name, data, option, first):
    args = ("import", spool.write(name, data), "--job", "echo")
    spool.run(*args).refused(2, option.split()[0])
    assert spool.store.queues() == []
    spool.run(*args, *option.split()).ended(0)
    assert spool.jobs()[0].kwargs == first


def test_character_split_between_blocks_is_utf8(read):
    cell = "x" * (BLOCK - 3) + "é"
    assert read.values("f.csv", f"a\n{cell}\n".encode()) == [{"a": cell}]


def test_warnings_about_late_stray_quotes_and_totals(spool):
    name = spool.write("f.csv", "a,b\n" + "1,x\n" * 5000 + '2,"x\n' + "3,x\n" * 50 + '4,x"\nTotal,9\n')
    spool.run("import", name, "--job", "echo", "--dry-run").ended(0, "quotes join lines 5002 to 5053", "hold totals")


def test_warning_about_a_row_of_units(read):
    warnings = []
    assert len(read.values("f.csv", b"a,b\nkg,cm\n1,2\n3,4\n", warn=warnings.append)) == 3
    advice = "If the data starts at line 3, use --skip-lines 2 --columns A,B,..."
    assert warnings == [f"first row (kg, cm) may hold names or units. It is read like any row. {advice}"]


YEARS = "".join(f"{year},{year % 37}.5\n" for year in range(1990, 2026))


@pytest.mark.parametrize("name", ["f.csv", "f.xlsx"])
@pytest.mark.parametrize(
    "above",
    [
        "Series,Bread price\nCode,BRD1\nUnit,cents\nPublished,12 March 2026\nRemarks,\n",
        "Title,Bread\nUnit,cents\nRelease date,17-12-2025\nNext release,21 January 2026\n",
        "Q1,Q2\nYear of birth?,Rate us from 1 to 40\n{ImportId:QID1},{ImportId:QID2}\n",
    ],
)
def test_notes_above_the_data_are_read_with_a_warning_whose_advice_works(read, name, above):
    rows = list(csv.reader(io.StringIO(above + YEARS)))
    data = xlsx(Prices=rows) if name == "f.xlsx" else (above + YEARS).encode()
    last, warnings = above.count("\n"), []
    assert [list(row.values()) for row in read.values(name, data, warn=warnings.append)] == rows[1:]
    [warning] = [one for one in warnings if not one.startswith("header ")]
    assert warning == (
        f"lines 2 to {last} may hold notes or further headers. They are read like any row. "
        f"If the data starts at line {last + 1}, use --skip-lines {last} --columns A,B,..."
    )

    warnings.clear()
    found = read.values(name, data, skip_lines=last, columns=["year", "price"], warn=warnings.append)
    assert (len(found), found[0], warnings) == (36, {"year": "1990", "price": "29.5"}, [])


def test_warning_about_notes_counts_physical_lines(read):
    warnings = []
    read("f.csv", f'# Export\nyear,price\n---,---\nNote,"in\ncents"\nBase,none\n{YEARS}'.encode(), warn=warnings.append)
    [warning] = warnings
    assert warning.startswith("lines 4 to 6 ")
    assert "--skip-lines 6 " in warning


@pytest.mark.parametrize(
    "first_rows",
    [
        "Ann,\nBo,\nCy,\n",
        "Ann,N/A\nBo,null\nCy,NA\n",
        "Ann,pending\nBo,pending\nCy,absent\nDi,absent\n",
        "Ann,1e-05\nBo,2e-05\nCy,<0.1\n",
        "Ann,-\nBo,?\n",
        "Ann,7\nBo,absent\nCy,ill\n",
        "".join(f"Ann,text {n}\n" for n in range(30)),
    ],
    ids=["empty", "null", "repeated words", "other numbers", "marks", "after a number", "many"],
)
def test_missing_or_unusual_values_in_the_first_rows_are_not_called_notes(read, first_rows):
    warnings = []
    data = "name,score\n" + first_rows + "".join(f"Ed,{n}\n" for n in range(60))
    read.values("f.csv", data.encode(), warn=warnings.append)
    assert warnings == []


@pytest.mark.parametrize(
    ("first_rows", "row"),
    [
        ("name,zip\nAnn,SW1A 1AA\nBo,EC1A 1BB\n", "Ed,100{:02}\n"),
        ("login,role\nadmin,owner\nroot,owner\n", "user{}@example.org,member\n"),
        ("product,size\nshirt,XL\ncap,Small\n", "shoe,{}\n"),
    ],
    ids=["postcodes", "logins", "sizes"],
)
def test_text_at_the_top_of_one_mixed_column_is_not_called_notes(read, first_rows, row):
    warnings = []
    read.values("f.csv", (first_rows + "".join(map(row.format, range(30)))).encode(), warn=warnings.append)
    assert warnings == []


def test_rows_with_a_value_like_those_below_it_are_not_called_notes(read):
    warnings = []
    data = "sku,size\nAB-100,small\nAB-101,large\n" + "".join(f"AB-2{n:02},{n}\n" for n in range(30))
    read.values("f.csv", data.encode(), warn=warnings.append)
    assert warnings == []


@pytest.mark.parametrize(
    "text",
    [
        "unknown,ann@example.org\n41,bo@example.org\n",
        "7,2026-01-31,unknown\n8,2026-02-11,41\n",
        "https://a.example/1\nhttps://a.example/2\n",
        "ann@example.org\n",
        "03/15/2026,Window cleaning,EUR,-900.00,,INV0042\n",
        "Rent;1250 €\n",
        "1,Ann\n2,Bo\n",
        "A-100;x;x\nA-101;y;z\n",
    ],
)
def test_file_without_a_header_is_refused(read, text):
    with pytest.raises(InputRefused, match="--no-header"):
        read("f.txt", text.encode())
    assert len(read.values("f.txt", text.encode(), header=False)) == text.count("\n")


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("Ann,34\nBo,28\n", "may be a row of data"),
        ("2026-01-31,unknown\n2026-02-11,41\n", "may be a row of data"),
        ("patient,dx101,dx102\n1,A001,B002\n2,A003,B004\n", "may be a row of data"),
        ("id,2026-01-01,2026-02-01\n1,2026-01-03,2026-02-04\n2,2026-01-05,2026-02-07\n", "may be a row of data"),
        ("Ann,open\nBo,sent\nCy,open\n", "may be a row of data"),
        ("day,item\nMonday,Tea\nFriday,Summe\n", "may hold totals"),
        ("status,cost\nPaused,4\nTotal: Account,4\n", "'Total: Account' and may hold totals"),
        pytest.param("status,cost\n" + "Paused,4\n" * 2000 + "SUMME: Konto,4\n", "may hold totals", id="late total"),
        ("id   name\n1    Ann\n", "delimiter"),
        ('{"a": [1234.123456789012345678]}', "digits of 1234.123456789012345678"),
        ('{"id": [1, 2], "name": ["Ann", "Bo"]}', "may hold a table"),
    ],
)
def test_weak_evidence_gives_a_warning(read, text, warning):
    warnings = []
    assert read.values("f", text.encode("latin-1"), warn=warnings.append)
    assert [warning in message for message in warnings] == [True]


@pytest.mark.parametrize("text", ["a,b,,\nx,y,,\nv,w,,\n", ",0,1,2\n0,5,6,7\n1,8,9,9\n", "land,2024\nPeru,3\n"])
def test_ordinary_header_gives_no_warning(read, text):
    assert read.values("f.csv", text.encode(), warn=pytest.fail)


def test_list_of_words_with_args_gives_a_warning(read):
    warnings = []
    assert read.values("f.txt", b"ann\nbo\n", positional=True, warn=warnings.append) == [["bo"]]
    assert "--no-header" in warnings[0]


def test_json_scalars_are_single_arguments(read):
    assert read.values("f.json", b'[101, "a"]', positional=True) == [[101], ["a"]]
    assert split(read("f.json", b"[[1], 2]", positional=True)) == ([[1]], [(1, "expected a list, found a number")])


def test_declared_types_convert_json_values(read):
    data = b"""{"n": "1.200", "sum": 1234.123456789012345678, "zip": 501, "tags": [1], "day": "31.01.2026"}
        {"n": 3.0, "sum": "2,5", "zip": "007", "tags": "[2]", "day": null}
        {"n": null}
        {"other": "1"}"""
    types = "n:int,sum:decimal,zip:str,tags:json,day:day?"
    good, bad = split(read("f.ndjson", data, types=types, warn=pytest.fail))
    assert good == [
        {"n": 1200, "sum": "1234.123456789012345678", "zip": "501", "tags": [1], "day": "2026-01-31"},
        {"n": 3, "sum": "2.5", "zip": "007", "tags": [2], "day": None},
        {"other": "1"},
    ]
    assert bad == [(3, "column n: expected a value, found 'null'")]
    assert read.values("f.ndjson", b'["1", "2"]', types="2:int") == [["1", 2]]
    with pytest.raises(InputRefused, match="no column 'm'"):
        read("f.ndjson", data, types="m:int")


def column(read, kind, cells, **options):
    data = "k;v\n" + "".join(f"x;{cell}\n" for cell in cells)
    good, bad = split(read("f.csv", data.encode(), types=f"v:{kind}", **options))
    return [row["v"] for row in good] + [reason for _, reason in bad]


@pytest.mark.parametrize(
    ("kind", "cells", "values"),
    [
        ("float", ["1.200", "2,75", "\u22121\u00a0234,5"], [1200.0, 2.75, -1234.5]),
        ("float", ["1.200", "0.125", "1,200", "1'000.5", "12,34,567"], [1.2, 0.125, 1200.0, 1000.5, 1234567.0]),
        ("int?", ["3.0", "", "1,200", "9007199254740993.0"], [3, None, 1200, 9007199254740993]),
        ("int", ["1.000", "1.000.000"], [1000, 1000000]),
        ("decimal", ["$1,250.50", "-$4.10", "($3.00)", "7.25-"], ["1250.50", "-4.10", "-3.00", "-7.25"]),
        (
            "float",
            ["1.250,50 €", "3 USD"],
            [1250.5, "column v: expected a number with a decimal comma in €, found '3 USD'"],
        ),
        ("int?", ["\\N", "NULL", " ", "n/a"], [None] * 4),
        ("float", ["\uff11\uff12\uff0e\uff15"], [12.5]),
        ("str?", ["NULL", ""], ["NULL", None]),
        ("datetime", ["1701011200"], ["2023-11-26T15:06:40+00:00"]),
        ("bool", ["t", "F", "Yes", "n"], [True, False, True, False]),
        ("date", ["03/04/2026", "31.01.2026"], ["2026-04-03", "2026-01-31"]),
        ("date", ["03/04/2026", "1/31/2026 12:05 AM"], ["2026-03-04", "2026-01-31T00:05:00"]),
        ("date", ["2026/8/1", "1 Aug 2026", "August 1st, 2026", "01-Aug-26"], ["2026-08-01"] * 4),
    ],
)
def test_regional_formats_are_converted(read, kind, cells, values):
    assert repr(column(read, kind, cells)) == repr(values)


@pytest.mark.parametrize(
    ("kind", "cells", "option", "style", "first"),
    [
        ("float", ["1.200", "7"], "decimal", "comma", 1200),
        ("int", ["1.000"], "decimal", "point", 1),
        ("date", ["03/04/2026"], "date_order", "mdy", "2026-03-04"),
        ("date", ["13/04/2026", "04/13/2026"], "date_order", "dmy", "2026-04-13"),
        ("date", ["26/04/13"], "date_order", "ymd", "2026-04-13"),
    ],
)
def test_ambiguous_values_are_not_guessed(read, kind, cells, option, style, first):
    with pytest.raises(InputRefused, match="--" + option.replace("_", "-")):
        column(read, kind, cells)
    assert column(read, kind, cells, **{option: style})[0] == first


def test_decimal_mark_is_inferred_from_the_rest_of_the_file(read):
    assert read.values("f.csv", b"a;b\n1.200;2,5\n", types="a:int,b:float") == [{"a": 1200, "b": 2.5}]
    assert read.values("f.csv", b"a,b\n3.142,x\n", types="a:float") == [{"a": 3.142, "b": "x"}]
    for data in (b'a,b\n"1,200",x\n', b"a\n1.200\n"):
        with pytest.raises(InputRefused, match="--decimal"):
            read("f.csv", data, types="a:float")


def test_column_keeps_one_decimal_mark_after_the_sample(read):
    assert column(read, "float", ["1"] * 5000 + ["1.200", "2,5", "1.300", "2.5"])[5000:] == [
        2.5,
        1300,
        "column v: the value is ambiguous without --decimal, found '1.200'",
        "column v: expected a number with a decimal comma, found '2.5'",
    ]


@pytest.mark.parametrize("indent", [None, 0, 2])
def test_wrapped_arrays_and_object_streams_are_read(read, indent):
    for value in ({"v": [1], "data": PEOPLE, "next": None}, {"count": 2, "users": PEOPLE}, {"a": {"b": PEOPLE}}):
        assert read.values("f.json", json.dumps(value, indent=indent).encode()) == PEOPLE
    assert read.values("f.json", json.dumps({"data": []}, indent=indent).encode()) == []
    pages = [{"data": PEOPLE}] * 2
    for separator in ("", "\n", ",\n"):
        for rows in (PEOPLE, [{"data": [1]}], pages):
            data = separator.join(json.dumps(row, indent=indent) for row in rows).encode()
            assert read.values("f.json", data) == rows
        assert read.values("f.json", data, json_key="data") == PEOPLE * 2


def test_damaged_json_objects_are_rejected_or_reported(read):
    for data in (
        b'{\n"a":1}\n{"a":}\n{\n"a":2}',
        b'{"data":[\n{"a":1},\n{"a":},\n{"a":2}]}',
        b'\n\n{"a\n{"a":1}\n{"a":2}',
    ):
        good, bad = split(read("f.json", data))
        assert (good, [line for line, _ in bad]) == ([{"a": 1}, {"a": 2}], [3])
    for data in (b'{"data":[{"a":1}]', b'{\n"a":1}{"a"'):
        with pytest.raises(Unreadable, match="ends in the middle"):
            read("f.json", data)
    with pytest.raises(InputRefused, match="no array 'dta'"):
        read("f.json", b'{"data":[]}', json_key="dta")


_text = st.text('a"\\[]{},:\né', max_size=5)


@pytest.mark.gate
@given(st.lists(st.dictionaries(_text, _text | st.lists(_text, max_size=2), max_size=2), max_size=3), st.integers(1, 9))
def test_objects_are_split_at_any_block_size(rows, size):
    wrapped = json.dumps({"x": "data", "y": rows, "data": rows, "z": {"data": rows}})
    for key, text in (("data", wrapped), (".", "".join(map(json.dumps, rows)))):
        blocks = (text[at : at + size].encode() for at in range(0, len(text), size))
        assert [json.loads(element.text) for element in Objects(1000, key).split(blocks)] == rows


def stream(data, **options):
    return list(open_rows(InputSource("-", io.BytesIO(data), None), ReaderOptions(**options)).rows)


@given(st.text("a1\"',; \t\n\r#{}[]:\\é\0", max_size=40), st.sampled_from([None, False]))
@pytest.mark.gate
def test_detection_only_fails_with_a_message(text, header):
    with suppress(InputRefused, Unreadable):
        lines = [row.line for row in stream(text.encode("latin-1"), header=header)]
        assert lines == sorted(lines)


@pytest.mark.gate
@given(st.lists(st.lists(st.text('a1",;| \n#', max_size=4), min_size=2, max_size=2).filter(any), max_size=6))
@example([[",1,", ""], ["||1", ""], ["1,1|", ""], ["|", ","], ["|1", "1|"]])
def test_standard_csv_is_never_misread(rows):
    text = io.StringIO()
    csv.writer(text).writerows([["p", "q"], *rows])
    with suppress(InputRefused):
        assert [row.value for row in stream(text.getvalue().encode())] == [{"p": p, "q": q} for p, q in rows]
