"""A row that is labelled as a total does not run, even if it does not add up."""

from decimal import Decimal

import pytest

from batchq import App

WIDE, NARROW = "name,kind,currency,clicks,cost\n", "name,cost\n"
ROWS = "a,Search,EUR,120,61.67\nb,Video,EUR,80,4.26\n"


def imported(tmp_path, text, *, typed=True):
    app, names = App("memory:"), []

    def with_types(name: str, cost: Decimal, **others):
        names.append(name)

    load = app.job(name="load")(with_types if typed else lambda name, **others: names.append(name))
    (tmp_path / "report.csv").write_text(text)
    with app.testing(inline=True):
        return app.import_file(tmp_path / "report.csv", load).progress().rejected, names


@pytest.mark.parametrize("typed", [True, False])
@pytest.mark.parametrize(
    "text",
    [
        ROWS + "Total: Account,,EUR,200,65.92\n",
        ROWS + "Total,--,--,200,0.20\n",
        "Total,,,275,74.50\n" + ROWS,
        ROWS + "TOTAL:,,,200,0.20\n",
        ROWS + "Total ,,,200,0.20\n",
        ROWS + ",Total,,200,0.20\n",
    ],
    ids=["rounded", "average", "first", "capitals", "space", "second column"],
)
def test_total_that_lacks_the_text_of_the_other_rows(tmp_path, text, typed):
    assert imported(tmp_path, WIDE + text, typed=typed) == (1, ["a", "b"])


def test_note_that_a_spreadsheet_has_padded_hides_no_total(tmp_path):
    assert imported(tmp_path, WIDE + ROWS + "Total,,,200,0.20\nExported on Monday,,,,\n") == (2, ["a", "b"])


@pytest.mark.parametrize("text", ["a,61.67\nb,4.26\nTotal,65.92\n", "Total,65.94\na,61.67\nb,4.26\n"])
def test_rounded_total_in_a_table_of_numbers(tmp_path, text):
    assert imported(tmp_path, NARROW + text) == (1, ["a", "b"])


@pytest.mark.parametrize("text", [WIDE + ROWS + "Total,Fuel,EUR,200,52.00\n", NARROW + "a,61.67\nb,4.26\nTotal,52\n"])
def test_company_named_total_runs(tmp_path, text):
    with pytest.warns(UserWarning, match="may hold totals"):
        assert imported(tmp_path, text) == (0, ["a", "b", "Total"])


@pytest.mark.slow
def test_total_beyond_the_sample_and_after_a_company(tmp_path):
    text = WIDE + "Total,Fuel,EUR,1,1.00\n" + ROWS * 2000 + "Total,,,1,1.00\n"
    with pytest.warns(UserWarning, match="may hold totals"):
        rejected, names = imported(tmp_path, text, typed=False)
    assert (rejected, len(names)) == (1, 4001)
