"""What a table of failed rows shows to a customer, and how it is read with new types."""

import csv
import json

import pytest

from batchq import App, ImportRefused
from tests.support.dependencies import require


@pytest.fixture
def app():
    with App("memory:") as app:
        yield app


def write_csv(path, rows, delimiter=",", encoding="utf-8-sig"):
    with path.open("w", encoding=encoding, newline="") as file:
        csv.writer(file, delimiter=delimiter, quoting=csv.QUOTE_ALL).writerows(rows)
    return path


def correct_with_types(app, file, edits, **options):
    """Let the rows die as text, and import their edited table with types. Return the prices and the reasons."""
    prices = []

    @app.job(name="save", max_attempts=1, validate=False)
    def save(station: str, price: float):
        prices.append(round(price, 3))

    with app.testing() as jobs:
        imported = app.import_file(file, save)
        jobs.run_pending()
        table = imported.failed()
        rows = [[edits.get(cell, cell) for cell in row] for row in table.rows]
        edited = write_csv(file.with_name("failed.csv"), [table.header, *rows], table.delimiter)
        app.import_file(edited, save, types="price:float", **options)
        jobs.run_pending()
        return prices, [row[1] for row in imported.failed().rows]


@pytest.mark.parametrize(
    ("cells", "edits", "options", "expected"),
    [
        (["1,759", "1,75"], {}, {}, [1.759, 1.75]),
        (["1,759", "2"], {}, {}, [2]),
        (["1,759", "2"], {}, {"decimal": "comma"}, [1.759, 2]),
        (["1,250", "1,250.50", "1.125"], {}, {}, [1250, 1250.5, 1.125]),
        (["1,250.50", "?"], {"?": "1,300"}, {}, [1250.5, 1300]),
        (["1,759", "1,829"], {"1,759": "1.759", "1,829": "1.829"}, {}, [1.759, 1.829]),
        (["1,759", "?"], {"?": "1.8"}, {}, [1.8]),
        (["1,75", "?"], {"?": "1.759"}, {}, [1.75]),
        (["1,75", "?"], {"?": "1.8"}, {}, [1.75, 1.8]),
    ],
)
def test_retyped_number_keeps_its_value_or_is_rejected(app, tmp_path, cells, edits, options, expected):
    file = write_csv(tmp_path / "in.csv", [["station", "price"], *(["A", cell] for cell in cells)])
    prices, reasons = correct_with_types(app, file, edits, **options)
    assert prices == expected
    assert ["ambiguous" in reason for reason in reasons] == [True] * (len(cells) - len(expected))


def test_retyped_json_text_keeps_its_decimal_comma(app, tmp_path):
    file = tmp_path / "in.ndjson"
    file.write_text("".join(json.dumps({"station": "A", "price": price}) + "\n" for price in ("1,759", "1,75")))
    assert correct_with_types(app, file, {}) == ([1.759, 1.75], [])


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
def test_refusal_names_a_byte_order_mark_in_the_header(app, tmp_path, encoding):
    save = app.job(name="save")(lambda name, number: None)
    with app.testing():
        file = write_csv(tmp_path / "in.csv", [["name", "number"], ["a", "1"], ["b", "many"]])
        text = b"".join(app.import_file(file, save, types="number:int").failed().csv()).decode(encoding)
        table = write_csv(tmp_path / "failed.csv", csv.reader(text.splitlines()), encoding=encoding)
        with pytest.raises(ImportRefused, match=r"byte order mark .* utf-8-sig"):
            app.import_file(table, save)


def test_refusal_names_a_row_that_was_added_at_the_top(app, tmp_path):
    rows = [["batchq_line", "batchq_reason", "batchq_row", "name"], ["", "", "", "Ada"]]
    with app.testing(), pytest.raises(ImportRefused, match="Line 2 is not a row of an import"):
        app.import_file(write_csv(tmp_path / "failed.csv", rows), app.job(name="save")(lambda name: None))


def reason_for(app, tmp_path, handler):
    save = app.job(name="save", max_attempts=1)(handler)
    with app.testing() as jobs:
        imported = app.import_file(write_csv(tmp_path / "in.csv", [["name", "age"], ["Ada", "-1"]]), save)
        jobs.run_pending()
        [row] = imported.failed().rows
    return row[1]


def test_reason_keeps_every_line_of_an_ordinary_error(app, tmp_path):
    def save(name, age):
        raise ValueError("Invalid row\nLINE 2: the age\n  must be positive")

    assert reason_for(app, tmp_path, save) == "ValueError: Invalid row LINE 2: the age must be positive"


@pytest.mark.gate
def test_reason_has_no_statement_or_parameters_from_sqlalchemy(app, tmp_path):
    require("sqlalchemy")
    from sqlalchemy import NullPool, create_engine

    def save(name, age):
        with create_engine("sqlite://", poolclass=NullPool).begin() as connection:
            connection.exec_driver_sql("CREATE TABLE account (age int CHECK (age > 0), hash text)")
            connection.exec_driver_sql("INSERT INTO account VALUES (?, ?)", (age, "secret"))

    assert reason_for(app, tmp_path, save).endswith("CHECK constraint failed: age > 0")


@pytest.mark.parametrize(
    ("statement", "end"),
    [
        ("INSERT INTO account VALUES (-1, 'secret')", 'violates check constraint "account_age_check"'),
        ("INSERT INTO account VALUES ('old', 'secret')", 'for type integer: "old"'),
        ("DO $$ BEGIN INSERT INTO account VALUES (1 / 0, 'secret'); END $$", "division by zero"),
    ],
)
def test_reason_has_no_statement_or_row_from_postgresql(app, tmp_path, postgres, statement, end):
    postgres.execute("CREATE TABLE account (age int CHECK (age > 0), hash text)")

    def save(name, age):
        postgres.execute(statement)

    assert reason_for(app, tmp_path, save).endswith(end)


@pytest.mark.parametrize("copies", [True, False])
def test_reason_from_a_trigger_has_no_statement_or_copied_row(app, tmp_path, postgres, copies):
    import psycopg

    postgres.execute(
        "CREATE TABLE account (name text, hash text);"
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'too young'; END $$;"
        "CREATE TRIGGER refuse BEFORE INSERT ON account FOR EACH ROW EXECUTE FUNCTION refuse()"
    )

    def save(name, age):
        if copies:
            url = postgres.url.replace("+psycopg", "")
            with psycopg.connect(url) as connection, connection.cursor().copy("COPY account FROM STDIN") as copy:
                copy.write_row((name, "secret"))
        else:
            postgres.execute("DO $$ BEGIN INSERT INTO account VALUES ('Ada', 'secret'); END $$")

    reason = reason_for(app, tmp_path, save)
    assert "too young" in reason
    assert "secret" not in reason
