"""Reading xlsx, Parquet and zip files, and resuming each format."""

import io
import json
import sys
import tracemalloc
import zipfile
from contextlib import closing
from datetime import date, datetime

import pyarrow.parquet
import pytest
import xlsxwriter
from arro3.core import Array, DataType, Table
from arro3.io import write_parquet

from batchq.features.imports.readers.formats import open_rows
from batchq.features.imports.readers.options import ReaderOptions
from batchq.features.imports.readers.rows import InputRefused, Unreadable
from batchq.features.imports.readers.rules import ReadingRules
from batchq.features.imports.readers.source import open_source
from tests.support.imports import INPUTS, interrupt, on, split
from tests.support.workbooks import xlsx

SHEET = "xl/worksheets/sheet1.xml"


def zipped(files, method=zipfile.ZIP_DEFLATED):
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", method) as archive:
        for name, data in files.items():
            archive.writestr(name, data)
    return file.getvalue()


def edited(data, part, old, new):
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    assert old in files[part]
    return zipped(files | {part: files[part].replace(old, new)})


def parquet(ids):
    file = io.BytesIO()
    write_parquet(Table.from_pydict({"id": Array(ids, DataType.string())}), file)
    return file.getvalue()


WRITERS = {
    "f.xlsx": lambda ids: xlsx(One=[["id"], *([row_id] for row_id in ids)]),
    "f.parquet": parquet,
    "f.zip": lambda ids: zipped({"a/f.csv": "\n".join(["id", *ids]), "README.txt": "x", "__MACOSX/._f.csv": "x"}),
    "wrapped.json": lambda ids: json.dumps({"data": [{"id": row_id} for row_id in ids]}),
    "stream.json": lambda ids: "".join(json.dumps({"id": row_id}, indent=1) for row_id in ids),
}


@pytest.mark.gate
@pytest.mark.parametrize("name", WRITERS)
def test_format_supports_resuming_progress_and_rejects(spool, name):
    ids = [f"r{n}" for n in range(600)]
    data = WRITERS[name]([*ids, "not an id"])
    args = (spool.write(name, data), "--job", "echo", "--id", "id")
    with on("moved", interrupt):
        assert 0 < spool.imported(*args)["bytes"] <= len(data)
    done = spool.imported(*args)
    assert (done["earlier"], done["enqueued"], done["duplicates"], done["rejected"]) == (480, 120, 0, 1)
    assert [job.kwargs for job in spool.jobs()] == [{"id": row_id} for row_id in ids]
    assert "not an id" in json.loads((spool.folder / done["rejects"]).read_text())["raw"]


def test_xlsx_cells_become_text(read):
    cells = {
        "3": 3.0,
        "1.234": 1.234,
        "00501": (501, "00000"),
        "true": True,
        "2026-03-04": (date(2026, 3, 4), "dd/mm/yyyy"),
        "2026-03-04T00:00:00": (datetime(2026, 3, 4), "m/d/yy h:mm"),
        "é\r\n_x000D_": "é\r\n_x000D_",
        "": None,
    }
    data = xlsx(Empty=[], One=[["Title"], [], [None, "k", "v"], *([None, "x", cell] for cell in cells.values())])
    assert read.values("f.xlsx", data) == [{"k": "x", "v": text} for text in cells]


def test_xlsx_numbers_ignore_the_decimal_mark_of_text_cells(read):
    data = xlsx(One=[["v"], [1.234], ["1.234"], ["2,5"]])
    assert [row["v"] for row in read.values("f.xlsx", data, types="v:float")] == [1.234, 1234, 2.5]


def test_formula_needs_a_calculated_result(read):
    data = xlsx(One=[["v"], ["=1-1"], ["=1+1"], [0]])
    for uncalculated in data, edited(data, SHEET, b"</f><v>0</v>", b"</f><v/>"):
        good, bad = split(read("f.xlsx", uncalculated))
        assert (good, ["Open the file in Excel" in reason for _, reason in bad]) == ([{"v": "0"}], [True, True])
    with_results = edited(data, SHEET, b"1+1</f><v>0", b"1+1</f><v>2")
    assert [row["v"] for row in read.values("f.xlsx", with_results)] == ["0", "2", "0"]
    calculated = edited(data, "xl/workbook.xml", b' fullCalcOnLoad="1"', b"")
    earlier = read.values("f.xlsx", data, rules=ReadingRules(6))
    assert read.values("f.xlsx", calculated) == earlier == [{"v": "0"}] * 3


def test_duration_is_no_number(read):
    data = xlsx(One=[["who", "hours"], ["Ann", (7.5 / 24, "[h]:mm")]])
    [(_, reason)] = split(read("f.xlsx", data, types="hours:float"))[1]
    assert "found '7:30:00'" in reason
    assert read.values("f.xlsx", data) == [{"who": "Ann", "hours": "27000"}]


def test_xlsx_numbers_are_read_as_they_are_shown(read):
    postal = r"[<=99999]00000;00000\-0000"
    cells = {
        "0.3": 0.1 + 0.2,
        "3": 2.9999999999999996,
        "02134": (2134, postal),
        "02134-0001": (21340001, postal),
        "1200": (1200, "#,##0.00"),
        "2026-07-01": (46204, 31),
        "2026-07-02": (46205, 57),
        "20260701": (20260701, "yyyy-mm-dd"),
    }
    data = xlsx(One=[["v"], *([cell] for cell in cells.values())])
    assert [row["v"] for row in read.values("f.xlsx", data)] == list(cells)


def test_xlsx_fills_merged_cells_rejects_errors_and_skips_totals(read):
    file, warnings = io.BytesIO(), []
    with xlsxwriter.Workbook(file, {"in_memory": True}) as book:
        sheet = book.add_worksheet()
        for cells, text in (("A1:A2", "region"), ("B1:C1", "Sales"), ("A3:A5", "North")):
            sheet.merge_range(cells, text)
        columns = [{"header": "shop", "total_string": "Ergebnis"}, {"header": "qty", "total_function": "sum"}]
        sheet.add_table("B2:C6", {"data": [["Leeds", 1], ["York", 2], ["", 3]], "columns": columns, "total_row": True})
        sheet.write_formula("B5", "=NA()", value="#N/A")
    good, bad = split(read("f.xlsx", file.getvalue(), warn=warnings.append))
    assert good == [{"region": "North", "shop": "Leeds", "qty": "1"}, {"region": "North", "shop": "York", "qty": "2"}]
    assert bad == [(5, "a cell has the error #N/A")]
    assert warnings == ["merged cells, from row 3 on, give their value to each row that they span."]


@pytest.mark.parametrize("is_grouped", [True, False])
def test_xlsx_warns_of_subtotals_if_rows_are_grouped(read, is_grouped):
    file, warnings = io.BytesIO(), []
    with xlsxwriter.Workbook(file, {"in_memory": True}) as book:
        sheet = book.add_worksheet()
        sheet.set_column(1, 1, options={"level": 1})
        for number, cells in enumerate([("lot", "kg"), ("A", 1), ("B", 2), ("", 3)]):
            sheet.set_row(number, options={"level": int(is_grouped and number in (1, 2))})
            sheet.write_row(number, 0, cells)
    good, _ = split(read("f.xlsx", file.getvalue(), warn=warnings.append))
    assert [row["kg"] for row in good] == ["1", "2", "3"]
    assert ["may hold totals" in warning for warning in warnings] == [True] * is_grouped


def test_workbooks_written_by_other_programs_are_read(read):
    data = xlsx(One=[["day"], [(date(2026, 1, 31), "dd/mm/yyyy")]])
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    strict = b"schemas.openxmlformats.org/spreadsheetml/2006/main", b"purl.oclc.org/ooxml/spreadsheetml/main"
    for variant in (
        zipped({name.removeprefix("xl/"): part.replace(b"xl/", b"") for name, part in files.items()}),
        zipped({name.replace("shared", "Shared"): part for name, part in files.items()}),
        zipped({name: part.replace(*strict) for name, part in files.items()}),
        edited(data, "xl/styles.xml", b"</fills>", b"<fill/></fills>"),
        edited(data, "xl/styles.xml", b'<family val="2"/>', b'<family val="34"/><color rgb="#000"/>'),
    ):
        assert read.values("f.xlsx", variant) == [{"day": "2026-01-31"}]


@pytest.mark.gate
def test_each_sheet_is_a_separate_import(spool):
    args = (spool.write("f.xlsx", xlsx(A=[["n"], [1], ["x"]], B=[["n"], [2]])), "--job", "echo", "--types", "n:int")
    spool.run("import", *args).refused(2, "A, B", "--sheet")
    spool.run("import", *args, "--sheet", "C").refused(2, "no sheet 'C'")
    assert [spool.imported(*args, "--sheet", name)["enqueued"] for name in "ABAB"] == [1, 1, 0, 0]
    assert (spool.folder / "f.xlsx.A.rejects.ndjson").exists()


def test_naming_the_only_sheet_does_not_import_it_again(spool):
    args = (spool.write("f.xlsx", xlsx(A=[["n"], [1.5]])), "--job", "echo")
    spool.imported(*args)
    spool.imported(*args, "--sheet", "A")
    assert [job.kwargs for job in spool.jobs()] == [{"n": "1.5"}]


def test_parquet_values_are_converted_to_json(read):
    """The file was written by pyarrow. Its second row is all null, and its third has a NaN."""
    row = {
        "int": 2**63 - 1,
        "float": 1.5,
        "decimal": "1.50",
        "day": "2026-03-04",
        "nanos": "2023-11-14T22:13:20.123456789",
        "zoned": "2023-11-14T23:13:20+01:00",
        "bytes": "/w==",
        "uuid": "00000000-0000-0000-0000-000000000000",
        "nested": {"days": ["2026-03-04"]},
    }
    good, bad = split(read("f", (INPUTS / "types.parquet").read_bytes()))
    assert good == [row, dict.fromkeys(row)]
    assert bad == [(3, "nan is not a valid JSON number")]


def test_spark_timestamps_and_uuids_are_converted(read):
    """pyarrow wrote the file with INT96 timestamps and without an Arrow schema."""
    rows = read.values("f", (INPUTS / "spark.parquet").read_bytes())
    end = "9999-12-31T00:00:00"
    assert [row["v"] for row in rows] == [end, "0001-01-01T00:00:00", None, "2026-01-31T10:00:00.120"]
    assert rows[1] == {
        "v": "0001-01-01T00:00:00",
        "n": "2023-11-14T22:13:20.123456",
        "s": {"b": "twelve bytes", "at": [end]},
        "m": [["k", end]],
        "u": "00000000-0000-0000-0000-000000000005",
        "f": "MDEyMzQ1Njc4OWFiY2RlZg==",
    }


def test_parquet_memory_is_bounded_in_bytes():
    """The file has 520 rows with the same string of 1.5 MiB."""
    with closing(open_source(str(INPUTS / "repeated.parquet"))) as source:
        rows = open_rows(source, ReaderOptions()).rows
        tracemalloc.start()
        try:
            assert len(next(rows).value["v"]) == 3 << 19
            assert tracemalloc.get_traced_memory()[1] < 100 << 20
        finally:
            tracemalloc.stop()


@pytest.mark.gate
def test_damaged_parquet_footer_is_refused(read, capfd):
    whole = parquet(["a"])
    footer = int.from_bytes(whole[-8:-4], "little")
    with pytest.raises(InputRefused, match="cannot read the Parquet data"):
        read("f", whole[: -8 - footer] + b"\xff" * footer + whole[-8:])
    assert capfd.readouterr().err == ""


@pytest.mark.parametrize("as_int96", [False, True])
@pytest.mark.parametrize(
    ("zone", "text"),
    [("UTC", "00:00:01Z"), ("+00:00", "00:00:01Z"), ("Asia/Tokyo", "09:00:01+09:00"), (None, "00:00:01")],
)
def test_parquet_timestamp_keeps_its_zone(read, zone, text, as_int96):
    table, file = pyarrow.table({"at": pyarrow.array([1000], pyarrow.timestamp("ms", zone))}), io.BytesIO()
    pyarrow.parquet.write_table(table, file, use_deprecated_int96_timestamps=as_int96)
    assert read.values("f", file.getvalue()) == [{"at": f"1970-01-01T{text}"}]


def test_declared_types_convert_parquet_columns(read):
    assert read.values("f", parquet(["7", "NULL"]), types="id:int?") == [{"id": 7}, {"id": None}]


def test_missing_parquet_library_is_named(read, monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(InputRefused, match="pip install pyarrow"):
        read("f", (INPUTS / "types.parquet").read_bytes())


def test_oversized_damaged_or_unsupported_archives_are_refused(read, monkeypatch):
    monkeypatch.setattr("batchq.features.imports.readers.archive.SMALL", 1 << 20)
    monkeypatch.setattr("batchq.features.imports.readers.workbook.MAX_XML", 50_000)
    book = xlsx(One=[["a"], [1]])
    refusals = {
        "a.csv, b.csv": zipped({"a.csv": "a", "b.csv": "b"}),
        "no files": zipped({}),
        "200 times": zipped({"a.csv": "a" * (2 << 20)}),
        "list of files": zipped({f"{n:060000}": "" for n in range(20)}),
        "Deflate": zipped({"a.csv": "a"}, zipfile.ZIP_BZIP2),
        "compressed zip": zipped({"a.xlsx": book}),
        "incomplete": book[:-100],
        "Parquet": parquet(["a"])[:-10],
        "workbook is damaged": edited(book, SHEET, b"</worksheet>", b""),
        "entities": edited(book, SHEET, b"<worksheet", b'<!DOCTYPE a [<!ENTITY b "c">]><worksheet'),
        "an element over": edited(book, SHEET, b"</row>", b"<c/>" * 20_000 + b"</row>"),
        "styles.xml": edited(book, "xl/styles.xml", b"<fonts", b" " * 50_000 + b"<fonts"),
    }
    for message, data in refusals.items():
        with pytest.raises(InputRefused, match=message):
            read("f", data)


def test_deeply_nested_sheet_is_refused(read):
    with pytest.raises(InputRefused, match="50 levels deep"):
        read("f", edited(xlsx(One=[["a"], [1]]), SHEET, b"<sheetData>", b"<a>" * 10_000 + b"<sheetData>"))


def test_rows_before_a_sheets_damage_are_read(tmp_path, monkeypatch):
    monkeypatch.setattr("batchq.features.imports.readers.xlsx_rows.SAMPLE", 20)
    book = xlsx(One=[["n"], *([number] for number in range(1000))])
    (tmp_path / "f").write_bytes(edited(book, SHEET, b"<v>900</v>", b"<v>900</x>"))
    values = []
    with closing(open_source(str(tmp_path / "f"))) as source, pytest.raises(Unreadable, match="mismatched tag"):
        values.extend(row.value["n"] for row in open_rows(source, ReaderOptions()).rows)
    assert values == [str(number) for number in range(900)]


def test_shared_strings_that_have_left_memory_are_read_again(read, monkeypatch):
    monkeypatch.setattr("batchq.features.imports.readers.workbook._MAX_KEPT", 1000)
    names = [f"Zoë_x000D_\x01{number % 40}" for number in range(100)]
    assert read.values("f", xlsx(One=[["name"], *zip(names)])) == [{"name": name} for name in names]


def test_numbers_of_a_sheet_have_at_most_15_digits(read):
    texts = {
        0.1 + 0.2: "0.3",
        1 / 3: "0.333333333333333",
        1.5e-5: "1.5e-05",
        2.999999999999999: "3",
        -0.0001: "-0.0001",
    }
    assert read.values("f", xlsx(One=[["n"], *zip(texts)])) == [{"n": text} for text in texts.values()]


def test_parquet_rows_are_read_although_the_footer_says_there_are_none(read):
    data = parquet(["a", "b", "c"])
    # The file's total is the field between the schema and the row groups.
    assert data.count(b"\x16\x06\x19\x1c") == 1
    assert read.values("f", data.replace(b"\x16\x06\x19\x1c", b"\x16\x00\x19\x1c")) == [{"id": n} for n in "abc"]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("f.yaml", b"a: 1\nb: 2\n"),
        ("f.txt", b"- name: Ann\n  age: 3\n- name: Bo\n  age: 4\n"),
        ("f.csv", b"---\r\n# People\r\npeople:\r\n  - Ann\r\n  - Bo\r\n"),
    ],
)
def test_yaml_is_refused_unless_a_format_is_given(read, name, text):
    with pytest.raises(InputRefused, match="The file is YAML"):
        read(name, text)
    assert read(name, text, format="csv", header=False, skip_lines=0, delimiter=",")
    assert len(read.values("f.csv", b"note\n- milk\n- tea\n")) == 2


@pytest.mark.parametrize(
    ("text", "warns"),
    [("path,sha256\n", True), ("Date,Amount,Balance 2026,2027\n", False)],
)
def test_header_alone_is_an_empty_export(read, text, warns):
    warnings = []
    assert read("f.csv", text.encode(), warn=warnings.append) == []
    assert any("--no-header" in message for message in warnings) is warns
