"""A table of failed rows is an edit of the stored rows, whatever a spreadsheet does to it."""

import csv
import io
import json
import random
import re
import zipfile
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path

import openpyxl
import pytest
from arro3.core import Array, DataType, Table
from arro3.io import write_parquet

from batchq import App, ConfigError, Dead
from batchq.features.imports.corrections.spreadsheet import is_reformatted, is_same_text
from tests.support.variants import seeds

pytestmark = pytest.mark.filterwarnings("ignore:.*keep their original value")


@pytest.fixture
def app(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    app = App()
    app.loaded = []

    @app.job
    def load(**row):
        if row.get("state") == "bad":
            raise Dead("refused")
        app.loaded.append(row)

    with app.testing(inline=True):
        yield app


def write(name, text):
    Path(name).write_bytes(text.encode() if isinstance(text, str) else text)
    return name


def cell_value(text, locale):
    """Read text as a spreadsheet does. The locale is "us" or "de"."""
    mark, group = ".," if locale == "us" else ",."
    if re.fullmatch(rf"[-+]?(\d+|\d{{1,3}}(\{group}\d{{3}})+)(\{mark}\d+)?(E\d)?", text):
        return float(text.replace(group, "").replace(mark, "."))
    if re.fullmatch(r"\d{4}-\d\d-\d\d", text):
        return date.fromisoformat(text)
    if found := re.fullmatch(r"(\d\d?)/(\d\d?)/(\d{4})" if locale == "us" else r"(\d\d?)\.(\d\d?)\.(\d{4})", text):
        month, day = map(int, found.group(1, 2) if locale == "us" else found.group(2, 1))
        return date(int(found[3]), month, day) if month <= 12 else text
    return {"true": True, "false": False}.get(text, text.replace("\r\n", "\n"))


def cell_text(value, locale):
    if isinstance(value, bool):
        return {"us": ("FALSE", "TRUE"), "de": ("FALSCH", "WAHR")}[locale][value]
    if isinstance(value, float):
        text = f"{value:.5E}" if abs(value) >= 1e11 else f"{value:.15g}"
        return text if locale == "us" else text.replace(".", ",")
    if isinstance(value, date):
        return f"{value.month}/{value.day}/{value.year}" if locale == "us" else f"{value:%d.%m.%y}"
    return value


def save(table, edit, *, locale="us", opened="csv", saved="csv"):
    """Open a table in a spreadsheet, type the cells that `edit` returns for each row, save it, and return its name."""
    if opened == "xlsx":
        sheet = openpyxl.load_workbook(io.BytesIO(b"".join(table.xlsx()))).active
        header, *rows = ([(cell or "").replace("_x000D_", "") for cell in row] for row in sheet.values)
    else:
        text = b"".join(table.csv()).decode("utf-8-sig")
        header, *rows = csv.reader(io.StringIO(text, newline=""), delimiter=table.delimiter)
    for row in rows:
        row += [""] * (len(header) - len(row))
        for column, text in edit(dict(zip(header, row, strict=False))).items():
            row[header.index(column)] = text
        row[:] = row if opened == "xlsx" else [cell_value(cell, locale) for cell in row]
    if saved == "csv":
        with open("failed.csv", "w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([header, *([cell_text(cell, locale) for cell in row] for row in rows)])
        return "failed.csv"
    book = openpyxl.Workbook()
    for row in (header, *rows):
        book.active.append(row)
    for cell in (cell for row in book.active for cell in row if cell.data_type == "f"):
        cell.data_type = "s"
    book.save("failed.xlsx")
    return "failed.xlsx"


def reasons(imported):
    return [row[1] for row in imported.failed().rows]


def random_cell(rng, kind, locale):
    """Return a cell as a file in this locale spells it, and the value that the handler must receive."""
    day = date(2020, 1, 1) + timedelta(rng.randrange(2000))
    amount = f"{rng.randrange(1, 999)}.{rng.choice(['50', '125', '00', '07'])}"
    if kind == "str":
        digits = str(rng.randrange(10**17, 10**18))
        texts = [digits, digits[:12], "0" + digits[:4], "12E3", "+49" + digits[:7], "=1+1", "true", "1.200", "a\r\nb"]
        return (text := rng.choice([*texts, day.isoformat(), f"{day:%d.%m.%Y}", amount, "Zoë", "'x", ""])), text
    if kind == "int":
        return str(number := rng.choice([rng.randrange(100), rng.randrange(2**62)])), number
    if kind == "day":
        return f"{day:%m/%d/%Y}" if locale == "us" else f"{day:%d.%m.%Y}", day.isoformat()
    if kind == "bool":
        return json.dumps(flag := rng.random() < 0.5), flag
    return amount if locale == "us" else amount.replace(".", ","), amount if kind == "decimal" else float(amount)


@pytest.mark.parametrize("seed", seeds(48, in_gate=8))
@pytest.mark.filterwarnings("ignore:.*rows no longer fail")  # It imports a table twice.
@pytest.mark.gate
def test_each_row_arrives_once_with_the_right_values_or_stays_failed(app, seed):
    rng = random.Random(seed)
    file_locale, locale = rng.choice(["us", "de"]), rng.choice(["us", "de"])
    opened, saved = rng.choice(["csv", "csv", "xlsx"]), rng.choice(["csv", "xlsx"])
    kinds = {f"c{n}": rng.choice(["str", "str", "int", "day", "bool", "decimal", "float"]) for n in range(5)}
    expected, lines, fixes = {}, [], {}
    for number in range(24):
        cells = {column: random_cell(rng, kind, file_locale) for column, kind in kinds.items()}
        expected[number] = {"n": number, "qty": 1, "state": "ok"} | {name: one[1] for name, one in cells.items()}
        qty, state = rng.choice([("1", "ok"), ("many", "ok"), ("1", "bad"), ("many", "bad")])
        lines.append([number, qty, state, *(one[0] for one in cells.values())])
        if (qty, state) != ("1", "ok"):
            fixes[number] = {"qty": "1", "state": "ok"} if rng.random() < 0.8 else {}
    with open("in.csv", "w", encoding="utf-8", newline="") as file:
        csv.writer(file, delimiter="," if file_locale == "us" else ";").writerows(
            [["n", "qty", "state", *kinds], *lines]
        )
    # The user types in the file's spelling into text cells, and otherwise in that of the spreadsheet.
    retyped = {number: rng.choice(list(kinds)) for number, fix in fixes.items() if fix and rng.random() < 0.4}
    for number, column in retyped.items():
        typed = random_cell(rng, kinds[column], file_locale if opened == "xlsx" else locale)
        if kinds[column] == "str":
            typed = (rng.choice(["new", "77", "Zoé", "=A1"]),) * 2
        elif kinds[column] == "bool":
            typed = "yes", True
        fixes[number] |= {column: typed[0]}
        expected[number][column] = typed[1]
    options = {"types": {"n": "int", "qty": "int"} | kinds, "allow_rejects": True}
    spelling = {"us": {"decimal": "point", "date_order": "mdy"}, "de": {"decimal": "comma", "date_order": "dmy"}}
    imported = app.import_file("in.csv", "load", **options, **spelling[file_locale])
    before = {row[3]: row[1] for row in imported.failed().rows}

    name = save(imported.failed(), lambda row: fixes[int(row["n"])], locale=locale, opened=opened, saved=saved)
    for _ in range(2):
        app.import_file(name, "load", **options)

    failed = {int(row[3]): row[1] for row in imported.failed().rows}
    assert sorted([*failed, *(row["n"] for row in app.loaded)]) == list(expected)
    for row in app.loaded:
        right, column = expected[row["n"]], retyped.get(row["n"])
        if kinds.get(column) == "decimal":
            # A spreadsheet drops the trailing zeros of a number as it is typed.
            assert Decimal(row.pop(column)) == Decimal(right.pop(column))
        assert json.dumps(row, sort_keys=True) == json.dumps(right, sort_keys=True)
    for number, reason in failed.items():
        if fixes[number]:
            assert reason.startswith(f"column {retyped[number]}:")
            assert (opened, saved) != ("xlsx", "xlsx")
        else:
            assert reason == before[str(number)]


@pytest.mark.parametrize(
    ("original", "forms"),
    [
        ("02134", ["2134"]),
        ("436609904126399417", ["4.36609904126399E+017", "4,3661E+17", "436609904126399000", "4.36609904126399e+17"]),
        ("4366099041263994", ["4366099041263990"]),
        ("12E3", ["12000", "1.20E+04"]),
        ("3/4", ["03/04/26", "4-Mar", "03. Apr", "2026-03-04"]),
        ("MARCH1", ["1-Mar"]),
        ("1.2.3", ["02/01/03", "2003-02-01"]),
        ("2026-03-04", ["3/4/2026", "04.03.26", "04/03/2026"]),
        ("2026-03-04 22:11:12", ["3/4/2026 22:11", "2026-03-04T22:11:12", "03/04/26 10:11 PM"]),
        ("10:30", ["10:30:00 AM", "10:30:00"]),
        ("true", ["TRUE", "WAHR"]),
        ("1.200", ["1200", "1.2", "1,2"]),
        ("50%", ["50.00%", "0.5"]),
        ("7,00 €", ["7.00 ", "7"]),
        ("(14.10)", ["-14.1"]),
        (" 12 ", ["12"]),
        ("0.1234567890123456789", ["0.123456789012346", "0.123456789"]),
        ("1 1/2", ["1.5"]),
        ("a\r\nb\x01", ["a\nb\x01", "a\nb", "a\nb_x0001_"]),
        ("Łukasz", ["?ukasz"]),
    ],
)
def test_reformatted_cells_are_recognized(original, forms):
    assert [form for form in forms if not (is_same_text(original, form) or is_reformatted(original, form))] == []


@pytest.mark.parametrize(
    ("original", "typed"),
    [
        *(("2134", "02134"), ("-3", "3"), ("1.5", "1.50"), ("1.26", "1.3"), ("1200", "1.2"), ("$7.00", "€7.00")),
        *(("2026-03-04", "2026-04-03"), ("2026-03-04", "03.04.2026"), ("3/4/2026", "4/3/2026"), ("true", "FALSE")),
        *(("10:30", "10:31"), ("4366099041263994", "4366099041263995"), (" a ", "a"), ("1.5", "5.1"), ("12", "1")),
    ],
)
def test_edits_are_not_taken_for_reformatting(original, typed):
    assert not is_reformatted(original, typed)


@pytest.mark.parametrize(
    ("column", "typed", "problem"),
    [
        ("code", "437000000000000001", "has rounded"),
        ("zip", "02139", "lost leading zeros"),
        ("code", "2026-05-06", "may have reformatted"),
        ("code", "#NAME?", "a spreadsheet's error"),
        ("day", "2026-05-06", "the day or the month first"),
        ("price", "1.125", "a decimal mark or a thousands separator"),
    ],
)
def test_typed_value_that_a_spreadsheet_has_damaged_stays_failed(app, column, typed, problem):
    text = "zip;code;day;price;state\n01067;a;31.01.2026;1,5;ok\n10115;b;30.01.2026;2,5;bad\n"
    imported = app.import_file(write("in.csv", text), "load", types="day:day,price:decimal")
    app.import_file(save(imported.failed(), lambda row: {"state": "ok", column: typed}), "load")
    [reason] = reasons(imported)
    assert (reason.startswith(f"column {column}:"), problem in reason, len(app.loaded)) == (True, True, 1)


def test_reformatted_cell_at_fault_is_held_until_it_is_entered_as_text(app):
    @app.job
    def ship(zip):
        if zip.startswith("0"):
            raise Dead("zip must not start with 0")
        app.loaded.append(zip)

    imported = app.import_file(write("in.csv", "zip\n02134\n"), ship)
    app.import_file(save(imported.failed(), lambda row: {}), ship)
    assert reasons(imported)[0].startswith("column zip: '02134' came back as '2134'")
    app.import_file(write("failed.csv", b"".join(imported.failed().csv()).replace(b'"02134"', b'"2134"')), ship)
    assert app.loaded == ["2134"]


def test_swapped_day_and_month_is_not_undone(app):
    imported = app.import_file(write("in.csv", "day,state\n2026-03-04,bad\n2026-01-31,bad\n"), "load")
    edits = {"2026-03-04": {"day": "2026-04-03"}}
    app.import_file(save(imported.failed(), lambda row: {"state": "ok"} | edits.get(row["day"], {})), "load")
    assert {"day": "2026-03-04", "state": "ok"} not in app.loaded
    assert reasons(imported)[0].startswith("column day: '2026-03-04' came back as '4/3/2026'")


def test_edit_of_a_row_that_still_fails_survives_the_next_spreadsheet(app):
    imported = app.import_file(write("in.csv", "zip,qty\n02134,many\n"), "load", types="qty:int")
    app.import_file(save(imported.failed(), lambda row: {"zip": "00501"}, opened="xlsx", saved="xlsx"), "load")
    with pytest.warns(UserWarning, match="1 cells keep their original value.*'00501' as '501'"):
        app.import_file(save(app.get_import(imported.id).failed(), lambda row: {"qty": "4"}), "load")
    assert app.loaded == [{"zip": "00501", "qty": 4}]


def test_cells_that_move_when_a_row_is_repaired_keep_their_value(app):
    imported = app.import_file(write("in.csv", "name,zip\nA,1\nB,2\nLee, Ann,02134\n"), "load")
    header, [row] = (table := imported.failed()).header, table.rows
    write("failed.csv", f'{",".join(header)}\n4,,{row[2]},"Lee, Ann",2134,\n')
    app.import_file("failed.csv", "load")
    assert app.loaded[2:] == [{"name": "Lee, Ann", "zip": "02134"}]


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("a,qty\n€5.00,1\n$7.00,1\n".encode(), {"types": "a:decimal"}),
        ("a,qty\n€5.00,1\n$7.00,many\n".encode(), {"types": "qty:int,a:decimal"}),
        (b"a,qty\nZo\xc3\xab,1\nZo\xeb,1\n", {"encoding": "utf-8"}),
        (b"a,qty\nx,1\ny,2\nshort\n", {}),
        (b"a,qty\nx,1\ny,2\nlong,1,\n", {}),
        (b"a,qty\nx,1\na,qty\n", {}),
        (b"a,qty\n31/01/2026,1\n03/04/26,1\n", {"types": "a:day"}),
    ],
)
def test_unchanged_row_fails_again_for_the_same_reason(app, text, options):
    imported = app.import_file(write("in.csv", text), "load", **options)
    before = reasons(imported)
    app.import_file(save(imported.failed(), lambda row: {}, opened="xlsx", saved="xlsx"), "load", **options)
    assert (reasons(imported), len(before)) == (before, 1)


@pytest.mark.gate
def test_other_currency_stays_failed_in_an_import_of_0_3_0(app):
    imported = app.import_file(write("in.csv", "a,b\n€5.00,1\n$7.00,1\n"), "load", types="a:decimal")
    record = imported.progress().record
    record.currencies.clear()
    record.save(app.store)
    app.import_file(write("failed.csv", b"".join(imported.failed().csv())), "load")
    assert (len(app.loaded), imported.progress().rejected) == (1, 1)


def test_error_cell_stays_failed_when_another_cell_is_corrected(app):
    book = openpyxl.Workbook()
    for row in (["mail", "price"], ["a@example.org", "2,5"], ["#N/A", 1.125]):
        book.active.append(row)
    book.save("in.xlsx")
    imported = app.import_file("in.xlsx", "load", types="price:decimal")
    app.import_file(save(imported.failed(), lambda row: {"price": "3,5"}, opened="xlsx"), "load")
    assert reasons(imported) == ["a cell has the error #N/A"]
    app.import_file(save(imported.failed(), lambda row: {"mail": "b", "price": "1,125"}, opened="xlsx"), "load")
    assert app.loaded[1:] == [{"mail": "b", "price": "1.125"}]


def test_date_order_that_was_decided_after_the_sample_applies(app, monkeypatch):
    monkeypatch.setattr("batchq.features.imports.readers.csv_rows._SAMPLE_LINES", 2)
    text = "day,qty\n2026-01-01,1\n31/01/2026,1\n03/04/2026,many\n"
    imported = app.import_file(write("in.csv", text), "load", types="day:day,qty:int")
    app.import_file(save(imported.failed(), lambda row: {"qty": "2"}), "load")
    assert app.loaded[2:] == [{"day": "2026-04-03", "qty": 2}]


def test_parquet_cells_keep_their_types(app):
    columns = {
        "state": Array(["bad"], DataType.string()),
        "paid": Array([True], DataType.bool()),
        "sent": Array([True], DataType.bool()),
        "rate": Array([1.0], DataType.float64()),
        "code": Array(["x"], DataType.string()),
    }
    write_parquet(Table.from_pydict(columns), "in.parquet")
    edits = {"state": "ok", "sent": "false", "code": "12"}
    app.import_file(save(app.import_file("in.parquet", "load").failed(), lambda row: edits, locale="de"), "load")
    assert json.dumps(app.loaded) == '[{"state": "ok", "paid": true, "sent": false, "rate": 1.0, "code": "12"}]'


def test_workbook_has_text_cells_and_highlights_the_fault(app):
    cells = ["=1+1", "#N/A", "02134", "a\x01_x0041_", "x" * 40_000]
    write("in.csv", f"a,b,c,d,e,qty\n{','.join(cells)},many\n")
    imported = app.import_file("in.csv", "load", types="qty:int", header=True)
    book = openpyxl.load_workbook(write("failed.xlsx", b"".join(imported.failed().xlsx())))
    row = book.active[2]
    assert {(cell.data_type, cell.number_format) for cell in row} == {("s", "@")}
    assert [cell.value for cell in row if cell.fill.fill_type] == ["many"]
    row[-1].value = "4"
    book.save("failed.xlsx")
    app.import_file("failed.xlsx", "load")
    assert list(app.loaded[0].values()) == [*cells, 4]


def test_copied_row_is_refused(app):
    imported = app.import_file(write("in.csv", "state\nbad\n"), "load")
    header, row = imported.failed().csv()
    with pytest.raises(ConfigError, match="Line 3 repeats"):
        app.import_file(write("failed.csv", header + row + row), "load")


@pytest.mark.parametrize("header", ["Batchq Line,Batchq Reason,Batchq Row,a", "a,batchq_line,batchq_reason,batchq_row"])
def test_table_with_changed_columns_is_not_imported_as_new_rows(app, header):
    with pytest.raises(ConfigError, match="This is a table of failed rows"):
        app.import_file(write("failed.csv", f"{header}\n1,2,3,4\n"), "load")


def test_rejected_and_dead_rows_rejoin_their_sequence_in_the_order_of_the_file(app):
    options = {"types": "n:int", "sequence": "all"}
    imported = app.import_file(write("in.csv", "n,state\n1,bad\nx,ok\n3,bad\n"), "load", **options)
    name = save(imported.failed(), lambda row: {"state": "ok", "n": row["n"].replace("x", "2")})
    app.import_file(name, "load", **options)
    assert [row["n"] for row in app.loaded] == [1, 2, 3]


@pytest.mark.filterwarnings("ignore:.*rows no longer fail")  # It imports a table twice.
def test_duplicates_are_listed_and_run_only_if_they_are_edited(app):
    imported = app.import_file(write("in.csv", "id,item\n1,Tea\n1,Jam\n2,Bun\n2,Bun\n"), "load", id_column="id")
    assert [(row[0], row[1], row[-1]) for row in imported.failed().rows] == [
        ("3", "skipped: the id '1' was used before", "Jam"),
        ("5", "skipped: the id '2' was used before", "Bun"),
    ]
    name = save(imported.failed(), lambda row: {"id": "7"} if row["item"] == "Jam" else {})
    for _ in range(2):
        app.import_file(name, "load", id_column="id", id_prefix="other-")
    assert [row["item"] for row in app.loaded] == ["Tea", "Bun", "Jam"]
    stats = imported.progress()
    assert (stats.rows, stats.completed, stats.skipped, len(reasons(imported))) == (4, 3, 1, 1)


def test_corrected_row_that_is_a_duplicate_stays_in_the_table(app):
    options = {"id_column": "id", "types": "qty:int"}
    imported = app.import_file(write("in.csv", "id,qty\n1,1\n1,many\n"), "load", **options)
    table = imported.failed()._replace(rows=list(imported.failed().rows))
    app.import_file(save(table, lambda row: {"qty": "2"}), "load", **options)
    assert (reasons(imported), imported.progress().skipped) == (["skipped: the id '1' was used before"], 1)
    app.import_file(save(table, lambda row: {"qty": "2", "id": "2"}), "load", **options)
    assert (app.loaded[1:], reasons(imported)) == ([{"id": "2", "qty": 2}], [])


def test_rows_with_a_taken_unique_key_are_listed(app):
    imported = app.import_file(write("in.csv", "n\n1\n1\n"), app.job(name="once", unique=True)(lambda n: None))
    [row] = imported.failed().rows
    assert (row[0], "has the same unique key" in row[1], row[3:]) == ("3", True, ["1"])


@pytest.mark.parametrize("by_handler", [False, True])
def test_rejected_row_holds_back_its_sequence(app, by_handler):
    order = {"sequence": lambda account, **_: account, "halt_on_dead": True} if by_handler else {}
    post = app.job(name="post", **order)(lambda account, step: app.loaded.append(f"{account}{step}"))
    options = {"types": "step:int"} | ({} if by_handler else {"sequence_column": "account", "halt_on_dead": True})
    imported = app.import_file(write("in.csv", "account,step\nA,1\nA,x\nB,1\nA,3\nA,y\nA,5\n"), post, **options)
    assert sorted(app.loaded) == ["A1", "B1"]
    assert reasons(imported)[1] == "held back until line 3 of the sequence 'A' is corrected"
    for wrong, right, expected in (("x", "2", ["A2", "A3"]), ("y", "4", ["A2", "A3", "A4", "A5"])):
        table = imported.failed()
        rows = [[right if cell == wrong else cell for cell in row] for row in table.rows]
        app.import_file(save(table._replace(rows=rows[::-1]), lambda row: {}), post, **options)
        assert app.loaded[2:] == expected


@pytest.mark.parametrize(
    ("name", "text", "options", "loaded"),
    [
        ("in.csv", "a,n\n1,1\n1,2,3\n2,3\n", {"sequence_column": "a", "halt_on_dead": True}, 1),
        ("in.csv", "a,n\n1,1\nx,2\n2,3\n", {"sequence_column": "a", "halt_on_dead": True, "types": "a:int"}, 1),
        ("in.csv", "a,n\n1,1\n1,x\n1,3\n", {"sequence_column": "a", "types": "n:int"}, 2),
        ("in.csv", "a,n\n1,1\n1,x\n2,3\n", {"sequence": "all", "halt_on_dead": True, "types": "n:int"}, 1),
        (
            "in.ndjson",
            '{"sequence":"a","priority":"x"}\n{"sequence":"a"}\n{"sequence":"b"}\n',
            {"envelope": True, "halt_on_dead": True},
            1,
        ),
    ],
)
def test_which_rows_are_held_back(app, name, text, options, loaded):
    stats = app.import_file(write(name, text), "load", **options).progress()
    assert (stats.completed, stats.rejected) == (loaded, 3 - loaded)


def test_corrected_original_warns_in_tests(app):
    app.import_file(write("in.csv", "id,state\n1,ok\n2,bad\n"), "load")
    with pytest.warns(UserWarning, match="has 1 failed rows"):
        app.import_file(write("in.csv", "id,state\n1,ok\n2,ok\n"), "load")


@pytest.mark.parametrize(
    ("cells", "saved"),
    [(("02134", "01067"), ("2134", "01067")), (("1.200", "4.10"), ("1200", "4.1"))],
    ids=["another cell kept its zero", "another cell shows the decimal mark"],
)
def test_edit_is_not_undone_if_the_table_shows_that_it_is_no_reformatting(app, cells, saved):
    imported = app.import_file(write("in.csv", "id,code,state\n1,{},bad\n2,{},bad\n".format(*cells)), "load")
    header, *rows = [(table := imported.failed()).header, *table.rows]
    lines = [header, *([*row[:4], code, "ok"] for row, code in zip(rows, saved, strict=True))]
    app.import_file(write("failed.csv", "".join(",".join(line) + "\n" for line in lines)), "load")
    assert [row["code"] for row in app.loaded] == [cells[1]]
    assert reasons(imported)[0].startswith(f"column code: {cells[0]!r} came back as {saved[0]!r}")


def rewritten(table, change):
    """Save a table after `change` has rearranged each of its lines, which it gets with their number."""
    lines = [change(number, cells) for number, cells in enumerate([table.header, *table.rows])]
    with open("failed.csv", "w", newline="") as file:
        csv.writer(file).writerows(lines)
    return "failed.csv"


def test_columns_are_matched_by_name(app):
    table = app.import_file(write("in.csv", "id,qty\n1,1\n2,x\n"), "load", types="qty:int").failed()
    name = rewritten(table, lambda n, c: [c[0], "asked" if n else "note", "5" if n else "qty", c[3], c[2], "x"])
    app.import_file(name, "load")
    assert app.loaded[1:] == [{"id": "2", "qty": 5}]


@pytest.mark.parametrize("names", [["id", "count"], ["id", "qty", "qty"]])
def test_missing_or_repeated_column_is_refused(app, names):
    table = app.import_file(write("in.csv", "id,qty\n1,1\n2,x\n"), "load", types="qty:int").failed()
    with pytest.raises(ConfigError, match="one column named 'qty'"):
        app.import_file(rewritten(table, lambda n, cells: cells if n else cells[:3] + names), "load")


def test_heading_above_a_surplus_cell_does_not_drop_it(app):
    table = app.import_file(write("in.csv", "id,name\n1,Ann\n2,Chen,Bo\n3,Cy\n"), "load").failed()
    imported = app.import_file(rewritten(table, lambda n, cells: cells if n else [*cells, "note"]), "load")
    assert (imported.summary.counts.rejected, len(app.loaded)) == (1, 2)


def test_two_digit_year_is_named(app):
    table = app.import_file(write("in.csv", "id,day\n1,3/26/2026\n2,x\n"), "load", types="day:day").failed()
    imported = app.import_file(rewritten(table, lambda n, cells: [*cells[:4], "03/27/26"] if n else cells), "load")
    assert "the year has two digits" in next(imported.failed().rows)[1]


@pytest.mark.parametrize("length", [32_764, 40_000])
def test_long_cell_with_control_characters_survives_a_workbook(app, length):
    note = "\x01\x02\x03".ljust(length, "a")
    table = app.import_file(write("in.csv", f"note,qty\nx,1\n{note},x\n"), "load", types="qty:int").failed()
    book = zipfile.ZipFile(io.BytesIO(b"".join(table.xlsx())))
    with zipfile.ZipFile("failed.xlsx", "w") as edited:
        for name in book.namelist():
            edited.writestr(name, book.read(name).replace(b">x<", b">2<"))
    app.import_file("failed.xlsx", "load")
    assert app.loaded[1:] == [{"note": note, "qty": 2}]
