"""How each annotation reads a cell, and the advice on the way to the right annotation."""

import csv
import enum
import json
import re
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NewType
from uuid import UUID

import openpyxl
import pytest
from arro3.core import Array, DataType, Field, Table, struct_array
from arro3.io import write_parquet
from pydantic import AfterValidator, BaseModel, BeforeValidator, Json

from batchq import App
from batchq.features.imports.convert import annotations
from tests.support.imports import interrupt, on

Money = NewType("Money", Decimal)
Count = NewType("Count", int)
Day = NewType("Day", date)


@dataclass
class Address:
    city: str


class Place(BaseModel):
    city: str


OSLO = {"city": "Oslo"}
#: An annotation, a cell in a file with decimal commas, and the handler's value.
WITHOUT_VALIDATION = [
    (str, "007", "007"),
    (str | None, "", ""),
    (int | str, "3", "3"),
    (bool, "yes", True),
    (int | None, "", None),
    (float, "1,5", 1.5),
    (list[int], "[1]", [1]),
    (dict, OSLO, OSLO),
]
WITH_VALIDATION = [
    *(one for one in WITHOUT_VALIDATION if one[0] != str | None),
    (Count, "1.200", 1200),
    (Count | None, "NA", None),
    (Literal[1, 2], "2", 2),
    (int | float, "-3.000", -3000),
    (int | float, "2,5", 2.5),
    (int | float, 2.125, 2.125),
    (int | float | None, "", None),
    (Decimal, "1,50", Decimal("1.50")),
    (Money, "-3.000", Decimal(-3000)),
    (Money | None, 2.125, Decimal("2.125")),
    (Decimal | int, "1,50", Decimal("1.50")),
    (Decimal | float, "+12345678901234567", Decimal(12345678901234567)),
    (date, "31.01.2026", date(2026, 1, 31)),
    (Day, "01.02.2026", date(2026, 2, 1)),
    (datetime, "2026-01-31 14:05", datetime(2026, 1, 31, 14, 5)),
    (time, "15:58", time(15, 58)),
    (time, "8:14:05.5", time(8, 14, 5, 500_000)),
    (time, "12:30 am", time(0, 30)),
    (time | None, "", None),
    (Address | None, OSLO, Address("Oslo")),
    (Place | None, OSLO, Place(**OSLO)),
    (Place | None, "", None),
    (Json[Place], json.dumps(OSLO), Place(**OSLO)),
    (Json[Place] | None, OSLO, Place(**OSLO)),
    (Json[Place] | None, "", None),
    (Annotated[Address | None, BeforeValidator(lambda text: json.loads(text))], json.dumps(OSLO), Address("Oslo")),
    (tuple[int, ...], "[1]", (1,)),
    (UUID, str(UUID(int=1)), UUID(int=1)),
    (Annotated[Count, BeforeValidator(lambda text: int(text, 16))], "ff", 255),
]
Color = enum.Enum("Color", {"RED": "red"})
Size = enum.StrEnum("Size", {"LARGE": "L"})
Level = enum.IntEnum("Level", {"HIGH": 2})
ONLY_CONVERTED = [
    (Color, "red", Color.RED),
    (Color, " red ", Color.RED),
    (Color | None, "", None),
    (Size, "L", Size.LARGE),
    (Level, "2", Level.HIGH),
    (list[Size], '["L"]', [Size.LARGE]),
    (list[date], '["2026-01-31"]', [date(2026, 1, 31)]),
    (timedelta, "1:30:00", timedelta(minutes=90)),
    (bytes, "YWI=", b"ab"),
    (Annotated[Decimal, AfterValidator(lambda euros: euros * 100)], "1,5", Decimal("150.0")),
]


def write_row(path, row):
    if path.suffix == ".json":
        path.write_text(json.dumps([row]))
    elif path.suffix == ".parquet":
        write_parquet(Table.from_pydict({name: column_of(cell) for name, cell in row.items()}), path)
    elif path.suffix == ".xlsx":
        book = openpyxl.Workbook()
        book.active.append(list(row))
        book.active.append([json.dumps(cell) if cell is OSLO else cell for cell in row.values()])
        book.save(path)
    else:
        cells = [cell if type(cell) is str else json.dumps(cell).replace(".", ",") for cell in row.values()]
        with path.open("w") as file:
            csv.writer(file, delimiter=";").writerows([row, cells])


def column_of(cell):
    if cell is OSLO:
        return struct_array([column_of("Oslo")], fields=[Field("city", DataType.string())])
    return Array([cell], DataType.string() if type(cell) is str else DataType.float64())


def define(parameters, seen=None, **names):
    names = globals() | names | {"seen": seen}
    exec(f"def load({parameters}): seen.extend(locals().values())", names)
    return names["load"]


@pytest.mark.parametrize("validate", [False, True])
@pytest.mark.parametrize("suffix", ["csv", "xlsx", "json", "parquet"])
def test_each_annotation_reads_its_cell(tmp_path, suffix, validate):
    hints, cells, expected = zip(*(WITH_VALIDATION if validate else WITHOUT_VALIDATION), strict=True)
    app, seen, path = App("memory:"), [], tmp_path / f"rows.{suffix}"
    load = define(", ".join(f"c{n}: hints[{n}]" for n in range(len(hints))), seen, hints=hints)
    write_row(path, {f"c{n}": cell for n, cell in enumerate(cells)})
    with app.testing(inline=True):
        imported = app.import_file(path, app.job(validate=validate)(load), types="handler", decimal="comma")
        assert list(imported.failed().rows) == []
    assert list(map(repr, seen)) == list(map(repr, expected))


@pytest.mark.parametrize("validate", [None, True])
@pytest.mark.parametrize("suffix", ["csv", "xlsx", "json", "parquet"])
def test_each_annotation_is_converted_without_options(tmp_path, suffix, validate):
    hints, cells, expected = zip(*WITH_VALIDATION, *ONLY_CONVERTED, strict=True)
    app, seen, path = App("memory:"), [], tmp_path / f"rows.{suffix}"
    load = define(", ".join(f"c{n}: hints[{n}]" for n in range(len(hints))), seen, hints=hints)
    write_row(path, {f"c{n}": cell for n, cell in enumerate(cells)})
    with app.testing(inline=True):
        imported = app.import_file(path, app.job(validate=validate)(load), decimal="comma")
        assert list(imported.failed().rows) == imported.summary.mistakes == []
    assert list(map(repr, seen)) == list(map(repr, expected))


@pytest.fixture
def command(spool, monkeypatch):
    """Import a file in this process, for a handler with these parameters."""

    def command(parameters, *args, types=("--types", "handler"), validate=True):
        app = App()
        app.job(validate=validate)(define(parameters, Any=Any))
        monkeypatch.setattr("batchq.cli.params.load_app", lambda spec: app)
        return spool.run("import", *args, "--job", "load", *types, BATCHQ_APP="tasks:app")

    return command


def values(spool):
    return [job.args or list(job.kwargs.values()) for job in spool.jobs()]


def read_as_0_8_0(patch):
    patch.setattr(annotations, "_resolved_type", lambda hint, direct, validate: direct)
    patch.setattr("batchq.features.imports.open.opener.READER", 5)
    patch.setattr("batchq.features.imports.open.type_chooser._takes_converted_rows", lambda handler: False)


def test_only_misread_rows_count_as_changed_after_an_upgrade(command, spool, monkeypatch):
    rows = "price;size;stock\n1,50;3;7\n2;;\n1.234,5;NA;NA\n-3.000;1;1\n"
    call = "price: Money, size: int | float | None, stock: Count | None", spool.write("in.csv", rows)
    with monkeypatch.context() as patch:
        read_as_0_8_0(patch)
        command(*call, "--decimal", "comma").ended(0)
    command(*call, "--decimal", "comma").ended(0, "imported before")
    command(*call, "--decimal", "comma", "--only-changed").ended(0)
    assert values(spool)[4:] == [["-3000", "1", "1"]]


@pytest.mark.parametrize("flags", [[], ["--no-header", "--args"]])
@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.gate
def test_import_that_has_begun_keeps_its_types(command, spool, monkeypatch, flags, is_old):
    cells = ["many", *map(str, range(500))]
    call = "stock: Count", spool.write("in.csv", "\n".join(cells if flags else ["stock", *cells])), *flags
    with monkeypatch.context() as patch, on("sending", lambda: spool.jobs() and interrupt(), once=False):
        if is_old:
            read_as_0_8_0(patch)
        command(*call).ended(130)
    command(*call)
    assert [cell for [cell] in values(spool)] == (cells if is_old else cells[1:])


def test_no_row_of_a_handler_without_validation_runs_again_after_an_upgrade(command, spool, monkeypatch):
    call = "size: int | float, stock: Count", spool.write("in.csv", "size,stock\n2.5,7\n"), "--only-changed"
    with monkeypatch.context() as patch:
        read_as_0_8_0(patch)
        command(*call, validate=False).ended(0)
    spool.write("in.csv", "size,stock\n2.5,7\n3,8\n")
    command(*call, validate=False).ended(0, "validate=True")
    command(*call).ended(0)
    assert values(spool) == [["2.5", "7"], ["3", "8"]]


def python_reads_fractions_of_an_hour():
    try:
        datetime.fromisoformat("2026-01-31 14.00")
    except ValueError:
        return False
    return True


def test_fraction_of_an_hour_or_minute_is_refused(command, spool):
    full_hour = "14.00" if python_reads_fractions_of_an_hour() else "14:00"
    times = ["14.05", "14:05.30", full_hour, "14:05:30.5", "140530.5"]
    call = "at: datetime", spool.write("in.csv", "at\n" + "".join(f"2026-01-31 {one}\n" for one in times))
    command(*call).ended(1, "such as 14:05")
    assert [at.partition("T")[2] for [at] in values(spool)] == ["14:00:00", "14:05:30.500000", "14:05:30.500000"]


def test_utc_offset_after_a_date_is_not_read_as_its_time(command, spool):
    endings = ["+01:00", "+0530", "+01", "+00:00", "T00:00+01:00", "-14:05"]
    call = "at: datetime", spool.write("in.csv", "at\n" + "".join(f"2026-01-31{one}\n" for one in endings))
    command(*call).ended(1, "before the UTC offset")
    assert [at.partition("T")[2] for [at] in values(spool)] == ["00:00:00", "00:00:00+01:00", "14:05:00"]


@pytest.mark.skipif(not python_reads_fractions_of_an_hour(), reason="0.8.0 also refuses it on this Python")
def test_import_that_0_8_0_began_still_accepts_a_fraction_of_an_hour(command, spool, monkeypatch):
    call = "at: datetime", spool.write("in.csv", "at\n" + "2026-01-31\n" * 500 + "2026-01-31 14.05\n")
    with monkeypatch.context() as patch, on("sending", lambda: spool.jobs() and interrupt(), once=False):
        read_as_0_8_0(patch)
        command(*call).ended(130)
    command(*call).ended(0)
    assert len(values(spool)) == 501


def test_optional_any_keeps_json_values(command, spool):
    command("extra: Any | None", spool.write("in.json", '[{"extra": 3}, {"extra": [1]}, {"extra": ""}]')).ended(0)
    assert values(spool) == [[3], [[1]], [None]]


@pytest.mark.parametrize(("annotation", "value"), [("int | None", None), ("str", "")])
@pytest.mark.parametrize(
    ("name", "rows", "flags"),
    [
        ("in.csv", "Sku,Left\na,4\nb,\n", ["--rename", "Left=stock"]),
        ("in.csv", "a,4\nb,\n", ["--no-header", "--args"]),
        ("in.ndjson", '{"Sku": "a", "Stock": 4}\n{"Sku": "b", "Stock": ""}\n', []),
        ("in.ndjson", '["a", 4]\n["b", ""]\n', []),
    ],
)
def test_only_rejected_rows_run_after_a_corrected_annotation(command, spool, name, rows, flags, annotation, value):
    command("sku: str, stock: int", spool.write(name, rows), *flags).ended(1, "add `| None`")
    corrected = f"sku: str, stock: {annotation}"
    advice = command(corrected, name, *flags).ended(1, "To run only the 1 failed rows").err
    spool.run(*re.search("`batchq (.*?)`", advice)[1].split())
    command(corrected, "failed.xlsx", *flags).ended(0)
    assert values(spool) == [["a", 4], ["b", value]]


def test_advised_type_and_only_changed_run_a_rejected_row(command, spool):
    call = "sku, stock", spool.write("in.csv", "sku,stock\na,4\nb,\n")
    command(*call, types=("--types", "stock:int")).ended(1, "the type int?")
    command(*call, types=("--types", "stock:int?")).ended(2, "--only-changed")
    command(*call, "--only-changed", types=("--types", "stock:int?")).ended(0)
    assert values(spool) == [["a", 4], ["b", None]]


def test_dry_run_reports_late_rows_without_changing_its_result(command, spool):
    name = spool.write("in.csv", "state,Email\n" + "paid,none\n" * 1001 + "lost,\n")
    done = command("state: Literal['paid'], email: str | None", name, "--dry-run", types=("--types", "Email:str"))
    done.ended(0, "line 1003 would fail", "1 rows would fail", '1 empty cells of column Email arrive as ""')
    assert "1002 jobs would be enqueued" in done.out
    assert "--types handler" not in done.err


def test_dry_run_validates_envelopes(command, spool):
    name = spool.write("in.ndjson", '{"args": ["15:58"]}\n{"args": ["25:00"]}\n')
    command("at: time", name, "--envelope", "--dry-run", types=()).ended(0, "line 2 would fail", "1 rows")


@pytest.mark.parametrize("flags", [["--dry-run"], ["--types", "handler"], ["--types", "handler", "--dry-run"]])
def test_unix_times_are_reported_once(command, spool, flags):
    said = command("at: datetime", spool.write("in.csv", "at\n2018091500\n2018091501\n"), *flags, types=()).ended(0).err
    assert said.count("Unix times") == said.count("2018091500 is on 2033-12-13") == 1
    assert "Unix" not in command("at: datetime", spool.write("in.csv", "at\n2018-09-15 00:00\n")).ended(0).err
    assert values(spool)[-1] == ["2018-09-15T00:00:00"]


def test_stored_numbers_have_no_decimal_mark(command, spool):
    write_row(spool.folder / "in.parquet", {"amount": 1.5})
    assert "--decimal" not in command("amount: float", "in.parquet").ended(0).err


@pytest.mark.parametrize(
    ("parameter", "name", "flags"),
    [
        ("row: dict", "in.csv", []),
        ("row: Place", "in.csv", ["--ignore-extra"]),
        ("row", "in.csv", ["--args"]),
        ("row: dict", "in.json", []),
    ],
)
def test_handler_for_a_whole_row_is_told_about_keywords(command, spool, parameter, name, flags):
    write_row(spool.folder / name, row := {"name": "Ada", "city": "Oslo"})
    assert "**" not in command("row: int", name, *flags).err
    advised = re.search(r"with (\*\*\w+)", command(parameter, name, *flags).err)[1]
    command(advised, name).ended(0)
    assert [job.kwargs for job in spool.jobs()] == [row]


def test_only_an_import_with_no_check_leaves_its_columns_unchecked(command, spool):
    call = "import", spool.write("in.csv", "name\nAda\n"), "--job", "load", "--dry-run"
    spool.run(*call, BATCHQ_APP="").refused(2, "--no-check")
    spool.run(*call, "--no-check").ended(0)
    command("city: str", "in.csv", types=()).ended(2, "Missing columns: city")
