"""A cell reaches its job with the value that the file means, or the user is warned."""

from decimal import Decimal

import pytest
from arro3.core import Array, DataType, Table
from arro3.io import write_parquet

from batchq import App


@pytest.mark.parametrize(
    ("cell", "values"), [("49,- €", ["49"]), ("€ 1.299,-", ["1299"]), ("14,10- €", ["-14.10"]), ("49,-", [])]
)
def test_dash_after_the_decimal_mark(spool, cell, values):
    file = spool.write("a.csv", f"name;price\nchair;{cell}\n")
    summary = spool.imported(file, "--job", "load", "--types", "price:decimal", "--decimal", "comma")
    assert [job.kwargs["price"] for job in spool.jobs()] == values
    assert ("can be a minus or mean no cents" in summary["err"]) == (not values)


def test_validation_refuses_a_dash_after_the_decimal_mark(caplog):
    app, prices = App(), []

    @app.job(validate=True)
    def load(price: Decimal):
        prices.append(price)

    with app.testing() as harness:
        load.enqueue_many([("49,-",), ("50,-",)])
        harness.run_pending()
    assert prices == []
    assert "can be a minus or mean no cents" in caplog.text


def import_and_correct(spool, file, *options):
    """Replace "many" with 2 in the table of failed rows, and return the arguments of all jobs."""
    spool.imported(file, "--job", "load", *options, "--failed", "failed.csv")
    table = spool.folder / "failed.csv"
    table.write_bytes(table.read_bytes().replace(b"many", b"2"))
    assert spool.imported("failed.csv", "--job", "load", *options)["code"] == 0
    return [job.kwargs for job in spool.jobs()]


@pytest.mark.gate
def test_parquet_decimal_ignores_the_decimal_mark_of_text(spool):
    def text(*values):
        return Array(values, DataType.string())

    columns = {"kg": text("12.500", "1.250").cast(DataType.decimal128(10, 3)), "price": text("1,5", "2,5")}
    write_parquet(Table.from_pydict(columns | {"n": text("1", "many")}), spool.folder / "a.parquet")
    jobs = import_and_correct(spool, "a.parquet", "--types", "kg:decimal,price:decimal,n:int", "--decimal", "comma")
    assert jobs == [{"kg": "12.500", "price": "1.5", "n": 1}, {"kg": "1.250", "price": "2.5", "n": 2}]


def test_corrected_row_reads_a_text_formula_like_the_other_rows(spool):
    file = spool.write("a.csv", 'zip,n\n="00501",1\n="00544",many\n')
    assert [job["zip"] for job in import_and_correct(spool, file, "--types", "n:int")] == ["00501", "00544"]


SUMMARY = "Statement\n\nFrom;Balance;Currency\n01.03.2026;950,00;EUR\n\nBooked;Amount;Currency\n"
NOTES = "Title,Yield\nMeasure,Percent\nScale,1\nRegion,NA\nSource,Table B7\nPeriod,Yield10\n"


@pytest.mark.parametrize(
    ("content", "warning"),
    [
        (SUMMARY + "10.03.2026;-1,50;EUR\n" * 10, "--skip-lines 5"),
        (NOTES + "".join(f"{year}-01-31,2.5\n" for year in range(1950, 2020)), "--skip-lines 6"),
    ],
    ids=["summary above the table", "number among the notes"],
)
def test_doubtful_file_gets_a_warning(spool, content, warning):
    assert warning in spool.imported(spool.write("a.csv", content), "--job", "load", "--dry-run")["err"]
