"""An import that an earlier release passed as text finishes as it began, and its next version is converted."""

from datetime import date
from decimal import Decimal

import pytest

from batchq import ImportRefused, ImportStopped
from batchq.features.imports.readers.column_types import Conversion
from tests.features.imports.converting import Color, Shop

PARAMETERS = "n: int, total: Decimal, color: Color"
HANDLER = {"types": "handler"}
POSITIONAL = {"header": False, "positional": True}


@pytest.fixture
def shop(spool):
    return Shop(spool)


def rows(suffix, totals, *, header=True):
    if suffix == "ndjson":
        return "".join(f'{{"n": {n}, "total": "{total}", "color": "red"}}\n' for n, total in enumerate(totals))
    return "n;total;color\n" * header + "".join(f"{n};{total};red\n" for n, total in enumerate(totals))


def numbers(shop):
    return sorted(int(n) for n, *_ in shop.work())


#: The format, the options of the import before and after the upgrade, and the earlier `validate`.
UPGRADES = [
    ("csv", {}, {}, None),
    ("csv", HANDLER, HANDLER, None),
    ("csv", HANDLER, {}, None),
    ("csv", HANDLER, {}, True),
    ("csv", {"types": "total:float"}, {}, None),
    ("csv", POSITIONAL, POSITIONAL, None),
    ("csv", POSITIONAL | HANDLER, POSITIONAL | HANDLER, None),
    ("csv", POSITIONAL | HANDLER, POSITIONAL, None),
    ("csv", POSITIONAL | {"types": "2:float"}, POSITIONAL, None),
    ("ndjson", {}, {}, None),
    ("ndjson", HANDLER, {}, None),
    ("ndjson", HANDLER, {}, True),
    ("ndjson", {"types": "n:str"}, {}, None),
]


@pytest.mark.filterwarnings("ignore:.*the file is not compared with an earlier import")
@pytest.mark.parametrize(("suffix", "before", "after", "validate"), UPGRADES)
def test_only_changed_rows_run_after_an_upgrade(shop, suffix, before, after, validate):
    def send(options, *totals):
        shop.send(rows(suffix, totals, header="header" not in options), f"in.{suffix}", only_changed=True, **options)
        return numbers(shop)

    shop.deploy(PARAMETERS, conversion=Conversion.NONE, validate=validate)
    assert send(before, "8,50", "4,25", "3,75") == [0, 1, 2]
    shop.deploy(PARAMETERS)
    assert send(after, "8,50", "4,25", "3,75") == []
    assert send(after, "8,50", "5,25", "3,75") == [1]
    assert send(after, "8,50", "5,25", "9,75") == [2]


@pytest.mark.gate
@pytest.mark.parametrize(("suffix", "before", "after", "validate"), UPGRADES)
def test_interrupted_import_resumes_after_an_upgrade(shop, suffix, before, after, validate):
    lines = rows(suffix, ["8,50"] * 700, header="header" not in before).splitlines(keepends=True)
    text = "".join([*lines[:600], "1;2;3;4\n", *lines[600:]])
    with pytest.raises(ImportStopped):
        shop.deploy(PARAMETERS, conversion=Conversion.NONE, validate=validate).send(
            text, f"in.{suffix}", strict=True, **before
        )
    assert 0 < len(shop.place.jobs()) < 700
    shop.deploy(PARAMETERS, validate=validate).send(text, f"in.{suffix}", **after)
    assert numbers(shop) == list(range(700))


def test_path_that_had_the_annotated_types_needs_no_option_afterwards(shop):
    shop.deploy(PARAMETERS, conversion=Conversion.NONE, validate=True).send(rows("csv", ["8,50"]), **HANDLER)
    shop.work()
    assert shop.deploy(PARAMETERS).send(rows("csv", ["8,50", "1.200"]), only_changed=True).mistakes == []
    assert shop.work() == [(1, Decimal(1200), Color.RED)]


def test_repeated_file_gets_no_warning_of_text_that_the_worker_converts(shop):
    shop.deploy(PARAMETERS, conversion=Conversion.NONE, validate=True).send(rows("csv", ["8,50"]), **HANDLER)
    assert shop.deploy(PARAMETERS).send(rows("csv", ["8,50"]), only_changed=True).mistakes == []


def test_next_version_of_a_file_that_had_text_is_converted(shop):
    shop.deploy(PARAMETERS, conversion=Conversion.NONE).send(rows("csv", ["8,50"]))
    assert shop.work() == [(0, Decimal("8.50"), Color.RED)]
    assert shop.deploy(PARAMETERS).send(rows("csv", ["9,50"])).mistakes == []
    assert shop.work() == [(0, Decimal("9.50"), Color.RED)]


@pytest.mark.filterwarnings("ignore:.*the file is not compared with an earlier import")
@pytest.mark.parametrize("spelling", [{"date_order": "dmy"}, {"decimal": "comma"}])
def test_option_that_later_files_need_does_not_refuse_a_file_that_had_text(shop, spelling):
    text, parameters = "total;day\n1,500;01/02/2026\n", "total: Decimal, day: date"
    shop.deploy(parameters, conversion=Conversion.NONE).send(text, only_changed=True)
    shop.work()
    summary = shop.deploy(parameters).send(text, only_changed=True, **spelling)
    assert (summary.was_finished, shop.work()) == (True, [])


@pytest.mark.gate
def test_interrupted_comparison_with_text_repeats_no_row(shop):
    shop.deploy(PARAMETERS, conversion=Conversion.NONE).send(rows("csv", ["8,50"] * 1400))
    shop.work()
    lines = rows("csv", ["8,50", "9,50"] * 700).splitlines(keepends=True)
    text = "".join([*lines[:1300], "1;2;3;4\n", *lines[1300:]])
    with pytest.raises(ImportStopped):
        shop.deploy(PARAMETERS).send(text, only_changed=True, strict=True)
    shop.send(text, only_changed=True)
    assert numbers(shop) == list(range(1, 1400, 2))


def test_table_uses_the_annotations_and_keeps_the_other_types(place):
    shop = Shop(place).deploy("name: str, due: date, amount", conversion=Conversion.NONE)
    shop.fatal = ["Ada"]
    shop.send("name,due,amount\nAda,31.01.2026,1.5\nGrace,28.02.2026,much\n", types="amount:float")
    assert shop.work() == []
    shop.fatal = []
    shop.deploy("name: str, due: date, amount").correct(('"much"', '"2.5"'))
    assert sorted(shop.work()) == [("Ada", date(2026, 1, 31), 1.5), ("Grace", date(2026, 2, 28), 2.5)]


def test_waiting_job_runs_only_if_its_text_has_one_meaning(shop):
    shop.deploy(PARAMETERS, conversion=Conversion.NONE).send(rows("csv", ["1.200", "1.2"]))
    assert shop.deploy(PARAMETERS).work() == [(1, Decimal("1.2"), Color.RED)]


@pytest.mark.parametrize("header", [True, False])
@pytest.mark.parametrize(("color", "validate"), [("Color", True), ("str", None)])
def test_import_is_not_resumed_if_its_rows_would_be_stored_in_another_form(shop, color, validate, header):
    """Long rows fill a chunk by their size, so `typed` would move a row into the next one, and repeat it."""
    text = "n;color;note\n" * header + "".join(f"{n};red;{'x' * 2500}\n" for n in range(500)) + "1;2;3;4\n"
    options = {"header": header, "delimiter": ";"}
    with pytest.raises(ImportStopped):
        shop.deploy(f"n: int, color: {color}, note", validate=validate).send(text, strict=True, **options)
    with pytest.raises(ImportRefused, match=r"the options have changed \(.*(validate|annotations)"):
        shop.deploy("n: int, color: Color, note").send(text, **options)
    shop.deploy(f"n: int, color: {color}, note, added: date | None = None", validate=validate).send(text, **options)
    assert numbers(shop) == list(range(500))
