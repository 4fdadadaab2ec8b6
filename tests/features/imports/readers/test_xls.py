"""Excel 97-2003 workbooks."""

import gzip
import struct
import sys
from datetime import date, datetime
from unittest.mock import Mock

import pytest
import xlwt

from batchq.features.imports.readers import xls_workbook
from batchq.features.imports.readers.rows import InputRefused
from tests.support.imports import split
from tests.support.workbooks import xls, xlsx

SHEET = [
    ["Card statement"],
    ["day", "at", "payee", "amount", "zip", "paid", "long"],
    [(date(2026, 3, 1), "dd/mm/yyyy"), (datetime(2026, 3, 1, 9, 30), "d/m/yy h:mm"), "Café Ω", 0.1 + 0.2],
    [(date(1999, 12, 31), "M/D/YY"), "", " 007", -12, (2134, "00000"), True, 123456789012345],
]
SMALL = [["a", "b"], [1, 2]]


def test_cells_are_read_as_in_xlsx(read):
    values = read.values("in.xls", xls(Sheet=SHEET))
    assert values == read.values("in.xlsx", xlsx(Sheet=SHEET))
    assert list(values[0].values())[:4] == ["2026-03-01", "2026-03-01T09:30:00", "Café Ω", "0.3"]
    assert list(values[1].values()) == ["1999-12-31", "", " 007", "-12", "02134", "true", "123456789012345"]


def test_whole_number_of_16_digits_gets_no_fraction(read):
    assert read.values("in.xls", xls(A=[["card"], [4111111111111110]])) == [{"card": "4111111111111110"}]


def test_dates_can_count_from_1904(read):
    book = xls(lambda book: book.set_dates_1904(True), Sheet=[["day"], [(1, "yyyy-mm-dd")]])
    assert read.values("in.xls", book) == [{"day": "1904-01-02"}]


def test_one_of_several_sheets_must_be_chosen_unless_the_others_are_hidden(read):
    with pytest.raises(InputRefused, match="several sheets: A, B"):
        read("in.xls", xls(A=SHEET, B=SMALL))
    assert read.values("in.xls", xls(A=SHEET, B=SMALL), sheet="B") == [{"a": "1", "b": "2"}]
    hidden = xls(lambda book: setattr(book.get_sheet(0), "visibility", 1), A=SHEET, B=SMALL)
    assert read.values("in.xls", hidden) == [{"a": "1", "b": "2"}]


def test_merged_and_grouped_rows_cause_warnings(read):
    def edit(book):
        book.get_sheet(0).write_merge(1, 2, 0, 0, "x")
        book.get_sheet(0).write(1, 1, 1)
        book.get_sheet(0).write(2, 1, 2)
        book.get_sheet(0).row(2).level = 1

    warnings = []
    assert read.values("in.xls", xls(edit, A=[["a", "b"]]), warn=warnings.append) == [
        {"a": "x", "b": "1"},
        {"a": "x", "b": "2"},
    ]
    assert [warning[:12] for warning in warnings] == ["merged cells", "the sheet ha"]


def test_error_value_rejects_its_row(read):
    book = xls(lambda book: book.get_sheet(0).row(2).set_cell_error(1, "#DIV/0!"), A=[*SMALL, [3]])
    assert split(read("in.xls", book))[1] == [(3, "a cell has the error #DIV/0!")]


def test_formula_is_trusted_only_if_the_workbook_was_calculated(read):
    book = xls(A=[["a", "b"], [1, xlwt.Formula("A2*7")], [2, xlwt.Formula("A3*0")]], B=[["a", "b"], [1, 0]])
    assert ["no stored result" in reason for _, reason in split(read("in.xls", book, sheet="A"))[1]] == [True] * 2
    assert read.values("in.xls", book, sheet="B") == [{"a": "1", "b": "0"}]
    no_result = b"\3\0\0\0\0\0\xff\xff"
    calculated = book.replace(no_result, struct.pack("<d", 7), 1).replace(no_result, bytes(8), 1)
    assert read.values("in.xls", calculated, sheet="A") == [{"a": "1", "b": "7"}, {"a": "2", "b": "0"}]


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda book: book[:2000], "damaged or incomplete"),
        (lambda book: book[:8], "damaged or incomplete"),
        (lambda book: book.replace(b"\xe1\0\2\0\xb0\4", b"\x2f\0\2\0\0\0"), "encrypted workbook"),
        (lambda book: book + "EncryptedPackage".encode("utf-16-le"), "encrypted workbook"),
        (gzip.compress, "xls file from a stream or an archive"),
    ],
)
def test_unreadable_workbook_is_refused(read, change, problem, capsys):
    with pytest.raises(InputRefused, match=problem):
        read("in.xls", change(xls(A=SMALL)))
    assert capsys.readouterr().out == ""


def test_large_file_is_refused(read, monkeypatch):
    monkeypatch.setattr(xls_workbook, "MAX_XLS", 1000)
    with pytest.raises(InputRefused, match="larger than"):
        read("in.xls", xls(A=SMALL))


def test_refusal_names_the_missing_extra(read, monkeypatch):
    monkeypatch.setitem(sys.modules, "xlrd", None)
    with pytest.raises(InputRefused, match="`xls` extra"):
        read("in.xls", xls(A=SMALL))


def test_rejected_row_is_corrected_from_its_table(place):
    flags = ("--job", "load", "--types", "b:int")
    name = place.write("in.xls", xls(A=[*SMALL, ["x, y", "many"]]))
    assert place.run("import", name, *flags, "--failed", "failed.csv").code == 1
    place.write("failed.csv", (place.folder / "failed.csv").read_bytes().replace(b'"many"', b'"4"'))
    assert place.run("import", "failed.csv", *flags).code == 0
    assert [job.kwargs for job in place.jobs()] == [{"a": "1", "b": 2}, {"a": "x, y", "b": 4}]


def small_container(stream, name="Workbook", *, loops=False):
    """Return a file that holds a stream in short sectors, as report tools write it."""
    end, free = -2, -1

    def table(links):
        return struct.pack("<128i", *links, *[free] * (128 - len(links)))

    def entry(label, kind, child, first, size):
        label = f"{label}\0".encode("utf-16-le")
        return struct.pack("<64sHBBiii36xii4x", label, len(label), kind, 1, free, free, child, first, size)

    short, long = -(-len(stream) // 64), -(-len(stream) // 512)
    magic = bytes.fromhex("d0cf11e0a1b11ae1")
    header = struct.pack("<8s16x5H10x8i", magic, 0x3E, 3, 0xFFFE, 9, 6, 1, 1, 0, 4096, 2, 1, end, 0)
    directory = entry("Root Entry", 5, 1, 3, short * 64) + entry(name, 2, free, 0, len(stream))
    parts = [header + struct.pack("<109i", 0, *[free] * 108), table([-3, end, end, *range(4, 3 + long), end])]
    parts += [directory.ljust(512, b"\0"), table([*range(1, short), 0 if loops else end])]
    return b"".join(parts) + stream.ljust(long * 512, b"\0")


def biff(cell):
    book = xlwt.Workbook()
    sheet = book.add_sheet("A")
    sheet.write(0, 0, "n")
    sheet.write(1, 0, cell)
    return book.get_biff_data()


@pytest.mark.parametrize("name", ["Workbook", "Book", "WORKBOOK"])
def test_stream_is_found_under_each_name(read, name):
    assert read.values("in.xls", small_container(biff(7), name)) == [{"n": "7"}]


def test_loop_of_sectors_is_called_damage(read):
    with pytest.raises(InputRefused, match=r"damaged or incomplete \(its sectors form a loop"):
        read("in.xls", small_container(biff(7), loops=True))


def test_zero_that_excel_has_calculated_is_kept(read):
    stream = biff(xlwt.Formula("1-1")).replace(b"\3\0\0\0\0\0\xff\xff", bytes(8))
    assert len(split(read("in.xls", small_container(stream)))[1]) == 1
    # An unimportant record of the same size becomes RECALCID.
    calculated = stream.replace(b"\xda\0\2\0\0\0", b"\xc1\1\2\0\1\0", 1)
    assert read.values("in.xls", small_container(calculated)) == [{"n": "0"}]


def test_lack_of_memory_is_not_called_damage(read, monkeypatch):
    monkeypatch.setattr("xlrd.open_workbook", Mock(side_effect=MemoryError))
    with pytest.raises(InputRefused, match="not enough memory"):
        read("in.xls", xls(A=SMALL))
