"""The cells that the workbook of failed rows highlights."""

from io import BytesIO

import openpyxl
import pytest

from batchq import App, Dead


@pytest.mark.parametrize(
    ("reason", "highlighted"),
    [
        ("The price of SKU-70 must be positive", []),
        ("SKU-70 (SKU-70): cents must be positive", ["0"]),
        ("The SKU SKU-70 is unknown", ["SKU-70"]),
        ("Unknown product 'SKU-70'", ["SKU-70"]),
        ("The title Fifty Cents is taken", ["Fifty Cents"]),
    ],
)
def test_column_name_inside_a_value_does_not_point_to_the_column(tmp_path, reason, highlighted):
    app = App(spool=tmp_path / "spool")

    @app.job
    def set_price(sku, title, cents):
        raise Dead(reason)

    (tmp_path / "prices.csv").write_text("sku,title,cents\nSKU-70,Fifty Cents,0\n")
    with app.testing(inline=True):
        workbook = b"".join(app.import_file(tmp_path / "prices.csv", set_price).failed().xlsx())
    row = openpyxl.load_workbook(BytesIO(workbook)).active[2]
    assert [cell.value for cell in row if cell.fill.fill_type] == highlighted
