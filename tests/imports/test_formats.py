"""xlsx, Parquet and zip files, and resuming every format."""

import io
import json
import sys
import zipfile
from datetime import date, datetime

import pytest
import xlsxwriter
from arro3.core import Array, DataType, Table
from arro3.io import write_parquet

from batchq.importing.rows import Refused

from .conftest import INPUTS, interrupt, on, split

SHEET = "xl/worksheets/sheet1.xml"


def xlsx(**sheets):
    """A cell is a value, or a pair of a value and a number format."""
    file = io.BytesIO()
    with xlsxwriter.Workbook(file, {"in_memory": True}) as book:
        for name, rows in sheets.items():
            sheet = book.add_worksheet(name)
            for y, row in enumerate(rows):
                for x, cell in enumerate(row):
                    args = (cell[0], book.add_format({"num_format": cell[1]})) if type(cell) is tuple else (cell,)
                    sheet.write(y, x, *args)
    return file.getvalue()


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
    "f.xlsx": lambda ids: xlsx(One=[["id"], *([one] for one in ids)]),
    "f.parquet": parquet,
    "f.zip": lambda ids: zipped({"a/f.csv": "\n".join(["id", *ids]), "README.txt": "x", "__MACOSX/._f.csv": "x"}),
    "wrapped.json": lambda ids: json.dumps({"data": [{"id": one} for one in ids]}),
    "stream.json": lambda ids: "".join(json.dumps({"id": one}, indent=1) for one in ids),
}


@pytest.mark.parametrize("name", WRITERS)
def test_resume_progress_and_rejects(spool, name):
    ids = [f"r{n}" for n in range(600)]
    data = WRITERS[name]([*ids, "not an id"])
    args = (spool.write(name, data), "--job", "echo", "--id", "id")
    with on("moved", interrupt):
        assert 0 < spool.imported(*args)["bytes"] <= len(data)
    done = spool.imported(*args)
    assert (done["earlier"], done["enqueued"], done["duplicates"], done["rejected"]) == (480, 120, 0, 1)
    assert [job.kwargs for job in spool.jobs()] == [{"id": one} for one in ids]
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


def test_formula_needs_a_stored_result(read):
    data = xlsx(One=[["v"], ["=1-1"]])
    assert read.values("f.xlsx", data) == [{"v": "0"}]
    data = edited(data, SHEET, b"</f><v>0</v>", b"</f><v/>")
    assert split(read("f.xlsx", data)) == ([], [(2, "a formula has no stored result")])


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


def test_parquet_types(read):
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


def test_missing_parquet_library_is_named(read, monkeypatch):
    monkeypatch.setitem(sys.modules, "arro3.io", None)
    with pytest.raises(Refused, match="pip install arro3-io"):
        read("f", (INPUTS / "types.parquet").read_bytes())


def test_archive_limits_and_damage(read, monkeypatch):
    monkeypatch.setattr("batchq.importing.archive.SMALL", 1 << 20)
    monkeypatch.setattr("batchq.importing.xlsx_rows.MAX_XML", 50_000)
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
        "cannot read the workbook": edited(book, SHEET, b"</worksheet>", b""),
        "entities": edited(book, SHEET, b"<worksheet", b'<!DOCTYPE a [<!ENTITY b "c">]><worksheet'),
        "an element over": edited(book, SHEET, b"</row>", b"<c/>" * 20_000 + b"</row>"),
        "styles.xml": edited(book, "xl/styles.xml", b"<fonts", b" " * 50_000 + b"<fonts"),
    }
    for message, data in refusals.items():
        with pytest.raises(Refused, match=message):
            read("f", data)
