"""An import converts its cells to the handler's annotated types."""

from datetime import UTC, date, datetime
from decimal import Decimal
from importlib.metadata import version
from uuid import UUID

import pytest
from packaging.version import Version

from batchq import App, ConfigError, ImportRefused, ImportStopped, State
from tests.features.imports.converting import Color, Shop

KEY = UUID(int=0xAB)
#: As a German spreadsheet saves it.
BILLS = "Total;Due;Color\n1.234,50;31.01.2026;red\n1.200;03.04.2026;blue\n"
BILL = "total: Decimal, due: date, color: Color"


@pytest.fixture
def shop(spool):
    return Shop(spool)


def test_row_is_stored_as_an_enqueue_stores_its_values(shop):
    shop.deploy("paid: bool, total: Decimal, at: datetime, key: UUID, color: Color, due: date | None", unique=True)
    shop.send(f"paid,total,at,key,color,due\nno,1.20,2026-01-31 14:05Z,{KEY.hex.upper()},red,\n")
    values = {"paid": False, "total": Decimal("1.20"), "at": datetime(2026, 1, 31, 14, 5, tzinfo=UTC)}
    values |= {"key": KEY, "color": Color.RED, "due": None}
    assert not shop.load.enqueue(**values).created
    shop.load.options(unique=False).enqueue(**values)
    imported, enqueued = shop.place.jobs()
    assert (imported.kwargs, imported.typed) == (enqueued.kwargs, enqueued.typed)
    assert shop.work() == [tuple(values.values())] * 2


@pytest.mark.parametrize("validate", [None, True])
@pytest.mark.parametrize(
    ("annotation", "cell", "reason"),
    [
        ("bool", "maybe", "column Value: expected true or false, yes or no, 1 or 0, found 'maybe'"),
        ("bool", "", "column Value: expected true or false, yes or no, 1 or 0, found ''"),
        ("Color", "green", "column Value: Invalid enum value 'green'. Use one of: 'red', 'blue'"),
        ("Literal['kg', 'lb'] | None", "KG", "column Value: Invalid enum value 'KG'. Use one of: 'kg', 'lb'"),
        (
            "Literal[*range(11)]",
            "11",
            "column Value: Invalid enum value 11, found '11'. Use one of: 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, …",
        ),
        pytest.param(
            "Literal['kg', None]",
            "None",
            "column Value: Invalid enum value 'None'. Use one of: 'kg'",
            marks=pytest.mark.skipif(Version(version("msgspec")) < Version("0.22"), reason="msgspec cannot inspect it"),
        ),
        ("UUID", "7", "column Value: Invalid UUID, found '7'"),
        ("list[date]", "[1]", "column Value[0]: Expected `date`, got `int`"),
        ("float | bool", "1.200", "column Value: '1.200' can be read in more than one way. Write it like 1200 or 1.2"),
        ("Amount", "1.000", "column Value: '1.000' can be read in more than one way. Write it like 1200 or 1.2"),
    ],
)
def test_cell_that_does_not_fit_rejects_its_row(shop, annotation, cell, reason, validate):
    shop.deploy(f"name: str, value: {annotation}", validate=validate)
    assert shop.send(f"name,Value\nAda,{cell}\n", dry_run=True, header=True).counts.rejected == 1
    shop.send(f"name,Value\nAda,{cell}\n", header=True)
    assert (shop.reasons(), shop.work()) == ([reason], [])


@pytest.mark.parametrize("validate", [None, True])
@pytest.mark.parametrize(
    ("total", "decimal", "seconds"), [("8.50", None, [1.234, 90]), ("8,50", None, [90]), ("8", "comma", [90])]
)
def test_ambiguous_seconds_are_rejected_beside_decimal_commas(shop, total, decimal, seconds, validate):
    shop.deploy("total: float, took: timedelta | None", validate=validate)
    shop.send(f"total;took\n{total};1.234\n2;90\n", decimal=decimal)
    assert [took.total_seconds() for _, took in shop.work()] == seconds


def test_ambiguous_seconds_stay_rejected_until_they_are_corrected(shop):
    shop.deploy("total: float, took: timedelta").send("total;took\n8,50;1.200\n1;3.600\n2;90\n")
    assert shop.reasons()[0] == "column took: '1.200' can be read in more than one way. Write it like 1200 or 1.2"
    assert shop.correct(("1.200", "1200")).counts.rejected == 1
    assert [took.total_seconds() for _, took in shop.work()] == [90, 1200]


def test_import_of_seconds_is_not_resumed_with_another_decimal_mark(shop):
    """A rejected row has another size, which can move a row into the next chunk."""
    text = "name;took\n" + "Ada;90\n" * 600 + "Bo;1.234\n"
    with pytest.raises(ImportStopped):
        shop.deploy("name: str, took: timedelta").send(text, strict=True, decimal="comma")
    with pytest.raises(ImportRefused, match=r"the options have changed \(decimal\)"):
        shop.send(text)


def test_json_number_does_not_fit_a_string(shop):
    shop.deploy("code: str").send('{"code": 2134}\n{"code": "02134"}\n', "in.ndjson")
    assert (shop.reasons(), shop.work()) == (["column code: Expected `str`, got `int`"], [("02134",)])


def test_key_after_the_sample_is_read_only_if_it_has_one_meaning(shop, monkeypatch):
    monkeypatch.setattr("batchq.features.imports.readers.records.STREAM_SAMPLE", 1)
    shop.deploy("n: int, total: Decimal | None = None")
    shop.send('{"n": 1}\n{"n": 2, "total": "1.200"}\n{"n": 3, "total": "8,50"}\n', "in.ndjson")
    assert shop.work() == [(1, None), (3, Decimal("8.50"))]
    assert "more than one way" in shop.reasons()[0]


@pytest.mark.parametrize(
    ("parameters", "text", "options", "values"),
    [
        ("**row: Decimal", "a;b\n8,50;1.200\n", {"header": True}, ({"a": Decimal("8.50"), "b": Decimal(1200)},)),
        ("n: int, total: Decimal", "1;8,50\n", {"header": False, "delimiter": ";"}, (1, Decimal("8.50"))),
        ("*totals: Decimal", "1.200;8,50\n", {"header": False, "delimiter": ";"}, ((Decimal(1200), Decimal("8.50")),)),
        ("due: date, note", "due,note\n01/02/2026,1\n", {"date_order": "dmy"}, (date(2026, 2, 1), "1")),
        ("n: int, paid: bool", "n,paid\n1,no\n", {"types": "n:int,paid:bool"}, (1, False)),
    ],
)
def test_every_kind_of_parameter_is_converted(shop, parameters, text, options, values):
    assert shop.deploy(parameters).send(text, **options).mistakes == []
    assert shop.work() == [values]


@pytest.mark.parametrize(
    ("parameters", "decorator", "options", "values", "cause"),
    [
        ("n: 'Missing', paid: bool", "", {"columns": ["n", "paid"]}, ("07", False), "cannot use that annotation"),
        ("db, n: int, paid: str", "@with_database", {"header": False}, ("database", "07", "no"), "its decorator"),
    ],
)
def test_annotated_cell_that_stays_text_is_reported(shop, parameters, decorator, options, values, cause):
    [mistake] = shop.deploy(parameters, decorator=decorator).send("07,no\n", **options).mistakes
    assert cause in mistake
    assert shop.work() == [values]


def test_validate_false_keeps_the_text(shop):
    shop.deploy("paid: bool", validate=False).send("paid\nfalse\n", header=True)
    assert shop.work() == [("false",)]
    with pytest.raises(ConfigError, match="need --types"):
        shop.send("paid\nfalse\n", decimal="comma")


def test_next_file_is_refused_without_the_app_that_converted_the_last(place):
    shop = Shop(place).deploy("n: int, paid: bool")
    shop.send("n,paid\n1,no\n2,no\n")
    assert shop.work() == [(1, False), (2, False)]
    text = "n,paid\n1,no\n2,no\n3,no\n"
    command = ("import", place.write("in.csv", text), "--job", "load")
    assert "--app" in place.run(*command, "--only-changed").ended(2).err
    shop.send(text, only_changed=True)
    assert shop.work() == [(3, False)]
    place.run(*command, "--restart").ended(0)
    assert shop.work() == [(1, False), (2, False), (3, False)]


def test_ambiguous_column_refuses_the_file(shop):
    with pytest.raises(ImportRefused, match="Cannot detect the date order"):
        shop.deploy("n: int, due: date").send("n,due\n1,03/04/2026\n")


def test_functions_of_the_handler_see_the_values(shop):
    shop.deploy(BILL, group=lambda total, due, color: f"{color.name}-{due.month}").send(BILLS)
    assert [job.group for job in shop.place.jobs()] == ["RED-1", "BLUE-4"]
    shop.send(BILLS.replace("red", "blue").replace("1.200", "5"), "other.csv", group_column="Due")
    assert {job.group for job in shop.place.jobs()} - {"RED-1", "BLUE-4"} == {"2026-01-31", "2026-04-03"}


def test_functions_of_the_handler_see_a_value_that_had_spaces_around_it(shop):
    shop.deploy("color: Color, key: UUID", group=lambda color, key: color.name, sequence=lambda color, key: key)
    shop.send(f"color,key\nred ,{KEY} \n", header=True)
    assert [(job.group, job.sequence) for job in shop.place.jobs()] == [("RED", str(KEY))]


def test_rejected_row_holds_back_the_sequence_that_its_values_name(shop):
    shop.deploy("n: int, color: Color", sequence=lambda n, color: color.name, halt_on_dead=True)
    shop.send("n,color\n1,red\nmany,red\n3,red\n4,blue\n")
    assert shop.work() == [(1, Color.RED), (4, Color.BLUE)]
    assert "held back until line 3 of the sequence 'RED'" in shop.reasons()[1]


@pytest.mark.parametrize("suffix", ["csv", "ndjson"])
def test_corrections_keep_and_convert_the_values(place, suffix):
    shop = Shop(place).deploy("name: str, total: Decimal, price: Cents, due: date | None, color: Color")
    rows = [("dies", "1,200", "3", "", "red"), ("Ada", "1.200,5", "4", "31.01.2026", "green")]
    names = ("name", "total", "price", "due", "color")
    if suffix == "csv":
        text = "".join(";".join(row) + "\n" for row in (names, *rows))
    else:
        text = "".join(str(dict(zip(names, row, strict=True))).replace("'", '"') + "\n" for row in rows)
    shop.fatal = ["dies"]
    shop.send(text, f"in.{suffix}")
    assert shop.work() == []
    filled = ('"";"red"', '"2026-02-01";"red"') if suffix == "csv" else ("null", '""2026-02-01""')
    shop.correct(("dies", "Grace"), ("green", "blue"), filled)
    assert sorted(shop.work()) == [
        ("Ada", Decimal("1200.5"), 400, date(2026, 1, 31), Color.BLUE),
        ("Grace", Decimal("1.200"), 300, date(2026, 2, 1), Color.RED),
    ]


def test_correction_follows_an_annotation_that_was_removed(place):
    shop = Shop(place).deploy("name: str, color: Color")
    shop.fatal = [Color.RED]
    shop.send("name,color\nAda,red\n", header=True)
    assert shop.work() == []
    shop.deploy("name: str, color").correct()
    assert shop.work() == [("Ada", "red")]


def test_requeue_and_export_keep_the_values(place):
    shop = Shop(place).deploy(BILL)
    shop.fatal = list(Color)
    shop.send(BILLS)
    assert shop.work() == []
    exported = place.run("export", "--state", "dead").ended(0).out
    shop.fatal = []
    shop.app.requeue([job.id for job in place.jobs(state=State.DEAD)])
    place.run("import", place.write("dead.ndjson", exported), "--envelope", "--new-ids").ended(0)
    bills = [(Decimal(1200), date(2026, 4, 3), Color.BLUE), (Decimal("1234.50"), date(2026, 1, 31), Color.RED)]
    assert sorted(shop.work(), key=lambda bill: bill[0]) == [bills[0], bills[0], bills[1], bills[1]]


def plain_row(n: int | float, paid: bool): ...


def typed_row(n: Decimal, paid: bool): ...


@pytest.mark.parametrize(
    ("signature", "options", "n"),
    [
        (plain_row, {"pack": True}, 1200),
        (typed_row, {"pack": False}, Decimal(1200)),
        (typed_row, {"pack": True, "validate": True}, Decimal(1200)),
        (typed_row, {"pack": True}, None),
    ],
)
def test_pack_needs_validation_only_for_values_that_json_lacks(tmp_path, signature, options, n):
    app, seen = App("memory:"), []
    (path := tmp_path / "in.csv").write_text("n;paid\n1.200;no\n2,5;maybe\n")
    job = app.job(name="load", batch=5, signature=signature, validate=options.get("validate"))
    job(lambda jobs: seen.extend(one.kwargs for one in jobs))
    with app.testing(inline=True):
        if n is None:
            with pytest.raises(ConfigError, match="give load validate=True to convert n"):
                app.import_file(path, "load", pack=True)
            return
        assert app.import_file(path, "load", pack=options["pack"]).progress().rejected == 1
    assert repr(seen) == repr([{"n": n, "paid": False}])


def test_table_of_a_converted_import_is_refused_without_the_app(shop):
    shop.deploy(BILL).send(BILLS.replace("red", "green"))
    shop.work()
    shop.app.registry.clear()
    with pytest.raises(ImportRefused, match="needs the app that defines the handler"):
        shop.correct(("green", "red"))
    shop.deploy(BILL).correct(("green", "red"))
    assert shop.work() == [(Decimal("1234.50"), date(2026, 1, 31), Color.RED)]
