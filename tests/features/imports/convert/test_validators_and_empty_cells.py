"""Validators get a cell's text, and empty cells become None. Imports that 0.16.0 began had other rules."""

from datetime import date
from decimal import Decimal

import pytest

from batchq import ImportRefused, ImportStopped
from batchq.features.imports.readers.column_types import Conversion
from tests.features.imports.converting import Shop

GERMAN = "Annotated[Decimal, BeforeValidator(german)]"
TIDY = "Annotated[Decimal, BeforeValidator(lambda cell: cell or 0)]"


@pytest.fixture
def shop(spool):
    return Shop(spool)


@pytest.mark.parametrize("validate", [None, True])
@pytest.mark.parametrize(
    ("annotation", "cell", "value"),
    [
        (GERMAN, "19,90", Decimal("19.90")),
        (GERMAN, "2.500", Decimal(2500)),
        (f"{GERMAN} | None", "", None),
        ("Annotated[Decimal | None, BeforeValidator(german)]", "", None),
        ("Annotated[int | None, BeforeValidator(lambda cell: len(cell))]", "", 0),
        ("Annotated[bool, PlainValidator(lambda cell: cell == 'Y')]", "Y", True),
        ("Annotated[list[str], WrapValidator(lambda cell, rest: rest(cell.split('|')))]", "a|b", ["a", "b"]),
        ("Annotated[date, BeforeValidator(lambda cell: '20' + cell.replace('/', '-'))]", "03/04/05", date(2003, 4, 5)),
        ("str | None", "", None),
        ("str | None", "NULL", "NULL"),
        ("str", "", ""),
        ("Literal['kg', None]", "", None),
        ("Literal[1, 2, None]", "", None),
        ("Annotated[str, Field(min_length=8)] | None", "", None),
        ("float | bool | None", "", None),
        ("Decimal", " $-   ", Decimal(0)),
        ("int", "-   €", 0),
        ("float | None", "$ -", 0.0),
    ],
)
def test_cell_reaches_its_handler(shop, annotation, cell, value, validate):
    summary = shop.deploy(f"n: int, value: {annotation}", validate=validate).send(f"n;value\n1;{cell}\n")
    assert (repr(shop.work()), summary.warnings) == (repr([(1, value)]), [])


def test_empty_string_in_json_stays_where_it_is_valid(shop):
    shop.deploy("remark: str | None, code: Annotated[str, Field(min_length=8)] | None")
    shop.send('{"remark": "", "code": ""}\n', "in.ndjson")
    assert shop.work() == [("", None)]


def test_group_function_sees_none_for_an_empty_cell(shop):
    shop.deploy("n: int, team: str | None", group=lambda n, team: f"is-{team}").send("n,team\n1,\n")
    assert [job.group for job in shop.place.jobs()] == ["is-None"]


@pytest.mark.parametrize("header", [True, False])
@pytest.mark.parametrize(("parameter", "is_advised"), [("int = 0", True), ("UUID = None", True), ("int", False)])
def test_default_is_not_used_for_an_empty_cell(shop, parameter, is_advised, header):
    shop.deploy(f"n: int, value: {parameter}").send("n,value\n" * header + "1,\n", header=header)
    [reason] = shop.reasons()
    assert ("`| None`" in reason, shop.work()) == (is_advised, [])


def test_dash_without_a_currency_is_rejected(shop):
    assert shop.deploy("n: int, fee: Decimal").send("n,fee\n1,-\n").counts.rejected == 1


@pytest.mark.parametrize(
    ("text", "values"), [("n;fee\n1;2.500\n", []), ("n;fee\n1;2.500\n2;1.5\n", [2.5, 1.5]), ("n,fee\n1,2.500\n", [2.5])]
)
def test_validator_passes_on_an_ambiguous_number_only_with_a_decimal_point(shop, text, values):
    shop.deploy(f"n: int, fee: {TIDY}").send(text)
    assert [fee for _, fee in shop.work()] == values


def test_column_with_a_validator_shows_the_others_their_decimal_mark(shop):
    shop.deploy(f"price: {GERMAN}, grams: float").send('price,grams\n"19,90",2.500\n')
    assert shop.work() == [(Decimal("19.90"), 2500.0)]


def test_dead_row_keeps_the_text_for_its_validator(shop):
    shop.fatal = [2500]
    shop.deploy(f"n: int, fee: {GERMAN}").send("n;fee\n1;19,90\n2;2.500\n")
    shop.work()
    assert ["2.500" in row for row in shop.imported.failed().rows] == [True]
    shop.fatal = []
    assert shop.correct().warnings == []
    assert shop.work() == [(2, 2500)]


def test_validator_gets_the_numbers_of_a_workbook_with_the_given_mark(shop):
    openpyxl = pytest.importorskip("openpyxl")
    book, path = openpyxl.Workbook(), shop.place.folder / "in.xlsx"
    for row in ("n", "fee"), (1, 19.9):
        book.active.append(row)
    book.save(path)
    shop.deploy(f"n: int, fee: {GERMAN}")
    with pytest.raises(ImportRefused, match=r"turns 19\.9 into 199"):
        shop.app.import_file(path, "load")
    assert shop.app.import_file(path, "load", decimal="comma").warnings == []
    assert shop.work() == [(1, Decimal("19.9"))]


@pytest.mark.gate
def test_interrupted_import_continues_with_its_conversion(place):
    shop, parameters = Shop(place), "n: int, remark: str | None, fee: Decimal"
    lines = [f"{n},,{'$-' if n in (590, 650) else 1}\n" for n in range(700)]
    lines.insert(580, "1,2,3,4\n")
    text = "n,remark,fee\n" + "".join(lines)
    with pytest.raises(ImportStopped):
        shop.deploy(parameters, conversion=Conversion.OF_0_16).send(text, strict=True)
    shop.deploy(parameters).send(text)
    rows = sorted((n, remark) for n, remark, _ in shop.work())
    assert rows == [(n, "") for n in range(700) if n not in (590, 650)]


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_upgrade_runs_no_row_of_a_finished_file_and_only_the_changes_of_the_next(place):
    shop, parameters, text = Shop(place), "n: int, remark: str | None, fee: Decimal", "n,remark,fee\n1,,1\n2,,$-\n"
    shop.deploy(parameters, conversion=Conversion.OF_0_16).send(text)
    assert shop.work() == [(1, "", 1)]
    assert shop.deploy(parameters).send(text, only_changed=True).counts.rejected == 1
    assert shop.work() == []
    shop.send(text + "3,,3\n", only_changed=True)
    assert shop.work() == [(2, None, 0), (3, None, 3)]


def test_validator_that_gets_a_converted_value_causes_a_warning(shop):
    types = "n:int,total:decimal"
    shop.deploy(f"n: int, total: {GERMAN}", validate=True)
    summary = shop.send("n;total\n1;19,90\n", types=types)
    assert "the validator of total gets a converted value" in summary.warnings[0]
    assert "--types" in summary.mistakes[0]
    assert "make it an AfterValidator" in summary.mistakes[0]
    assert shop.send("n;total\n1;19,90\n", only_changed=True, types=types).mistakes == []


def test_dead_row_that_has_lost_its_zeros_causes_a_warning(place):
    shop = Shop(place).deploy("n: int, postcode: int")
    shop.fatal = [2134, 501]
    shop.send("n,postcode\n1,02134\n2,00501\n")
    shop.work()
    with pytest.warns(UserWarning, match="which are read as text now: postcode. "):
        assert len(shop.deploy("n: int, postcode: str").correct().warnings) == 1


def test_errors_for_a_value_that_every_row_needs_name_metadata(shop):
    shop.deploy("sku: str, customer: str = ''")
    bound = shop.load.bind(customer="acme")
    for handler, options in (bound, {}), ("load", {"customer": "acme"}), ("load", {"kwargs": {"customer": "acme"}}):
        with pytest.raises(Exception, match=r"metadata=.*current_metadata\(\)"):
            shop.app.import_file("in.csv", handler, **options)
