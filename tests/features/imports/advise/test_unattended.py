"""What an unattended import tells its operator and its developer: exit codes, remedies and progress."""

import logging
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from batchq import ImportRefused
from batchq.cli.import_ import progress
from tests.features.imports.converting import Shop

FLAGS = ("--job", "load", "--types", "qty:int")
RECIPE = "to accept other spellings in column day, give its parameter a validator that parses them"


@pytest.fixture
def shop(spool):
    return Shop(spool)


def correct(place, import_id, cell):
    place.run("imports", import_id, "--failed", "failed.csv")
    place.write("failed.csv", (place.folder / "failed.csv").read_bytes().replace(cell, b'"5"'))
    place.run("import", "failed.csv", *FLAGS)


@pytest.mark.parametrize("flags", [FLAGS, (*FLAGS, "--only-changed")])
def test_file_exits_with_0_once_all_its_rejected_rows_are_corrected(place, flags):
    name = place.write("in.csv", "id,qty\n1,many\n2,2\n3,few\n")
    first = place.imported(name, *flags)
    correct(place, first["import"], b'"many"')
    assert place.imported(name, *flags)["code"] == 1
    correct(place, first["import"], b'"few"')
    assert (place.imported(name, *flags)["code"], len(place.jobs())) == (0, 3)


def test_refused_file_says_that_no_file_was_imported(spool):
    names = [spool.write("a.csv", "qty\n1\n"), spool.write("b.csv", "nr\n1\n"), spool.write("c.csv", "qty\n3\n")]
    done = spool.run("import", *names, *FLAGS)
    assert (done.code, spool.jobs()) == (2, [])
    assert done.err.endswith(". None of the 3 files was imported. Correct this file or move it away.\n")


def test_file_that_is_refused_in_its_turn_says_that_later_files_were_not_imported(spool):
    names = [spool.write(f"{n}.csv", "qty\n" + f"{cell}\n" * 30) for n, cell in enumerate(("1", "x", "3"))]
    done = spool.run("import", *names, *FLAGS)
    assert (done.code, len(spool.jobs())) == (2, 30)
    assert "The command stopped at file 2 of 3, and imported no later file." in done.err


def test_unreadable_cells_are_explained_once_for_each_column(spool):
    name = spool.write("in.csv", "id,qty,day\n1,1x,2026-01-01\n2,2x,2026-01-01\n3,3,2019.04.19.\n4,4,2026-01-01\n")
    told = spool.run("import", name, "--job", "load", "--types", "qty:int,day:day").err
    advice = [line.partition("in.csv: ")[2] for line in told.splitlines() if "to accept" in line]
    remedy = "leave it out of --types, and parse them in the handler"
    assert advice == [f"to accept other spellings in column {column}, {remedy}" for column in ("qty", "day")]


@pytest.mark.parametrize(("invalid", "is_advised"), [(1, False), (9, False), (10, True)])
def test_few_invalid_cells_among_many_need_no_other_handler(spool, invalid, is_advised):
    name = spool.write("in.csv", "day\n" + "2026-02-28\n" * 300 + "2026-02-31\n" * invalid)
    done = spool.run("import", name, "--job", "load", "--types", "day:day").ended(1, "--failed failed.xlsx")
    assert ("to accept other spellings" in done.err) == is_advised


@pytest.mark.parametrize("flags", [(), ("--failed", "failed.xlsx")])
def test_import_names_one_file_of_failed_rows(spool, flags):
    done = spool.run("import", spool.write("in.csv", "qty\n1\nmany\n"), *FLAGS, *flags).ended(1, "failed.xlsx")
    assert "rejects.ndjson" not in done.err


def test_remedy_is_logged_for_the_developer_and_kept_from_the_customer(shop, caplog):
    with caplog.at_level(logging.WARNING):
        summary = shop.deploy("n: int, day: date").send("n,day\n1,2019.04.19.\n2,2026-01-01\n")
    assert RECIPE in caplog.text
    assert "2019" not in caplog.text
    assert summary.warnings == []
    assert shop.reasons() == ["column day: expected a date such as 2026-01-31, found '2019.04.19.'"]


def test_refusal_has_the_remedy_only_in_a_note(shop):
    with pytest.raises(ImportRefused) as raised:
        shop.deploy("n: int, day: date").send("n,day\n" + "1,2019.04.19.\n" * 30)
    assert "validator" not in str(raised.value)
    assert RECIPE in raised.value.__notes__[-1]


@pytest.mark.parametrize(
    ("annotation", "cell", "misreads"),
    [
        ("Annotated[Decimal, BeforeValidator(lambda cell: cell.replace(',', ''))]", "19,90", True),
        ("Annotated[int, BeforeValidator(lambda cell: int(float(cell)))]", "1.234", True),
        ("Annotated[Decimal | None, BeforeValidator(lambda cell: None if ',' in cell else cell)]", "1,25", True),
        ("Annotated[date, BeforeValidator(lambda cell: cell if '-' in cell else '2000-01-01')]", "31.01.2026", True),
        ("Annotated[Decimal, BeforeValidator(german)]", "1.019,90", False),
        ("Annotated[int, BeforeValidator(lambda cell: Decimal(cell.replace(',', '.')) * 100)]", "19,90", False),
    ],
)
def test_validator_that_contradicts_the_spelling_of_its_column_refuses_the_file(shop, annotation, cell, misreads):
    with pytest.raises(ImportRefused, match="the validator of value misreads") if misreads else nullcontext():
        shop.deploy(f"tax: Decimal, value: {annotation}").send(f"tax;value\n0,5;{cell}\n")
    assert len(shop.work()) == (not misreads)


@pytest.mark.parametrize("text", ["n,email\n1,\n2,A\n", '{"n": 1, "email": null}\n{"n": 2, "email": "A"}\n'])
def test_row_on_which_the_key_function_fails_is_rejected(shop, text):
    shop.deploy("n: int, email: str | None", unique=lambda n, email: email.lower()).send(text, "in.txt")
    assert shop.work() == [(2, "A")]
    assert shop.reasons()[0].startswith("unique: the function failed on these arguments with AttributeError")


def test_unchanged_progress_is_repeated_only_once_a_minute(monkeypatch, capsys):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now))
    lines = progress.Lines()
    for clock.now in range(100):
        done = int(clock.now >= 5)
        counts = {
            "completed": done,
            "dead": 0,
            "rejected": 0,
            "waiting": 2 - done,
            "cancelled": 0,
            "skipped": 0,
            "replaced": 0,
        }
        lines.stage([SimpleNamespace(source="in.csv", rows=2, **counts)], {})
    assert [line[:19] for line in capsys.readouterr().err.splitlines()] == [
        "in.csv: 0 completed",
        "in.csv: 1 completed",
        "in.csv: 1 completed",
    ]
