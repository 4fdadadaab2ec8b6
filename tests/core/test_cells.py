"""The conversion of a table's cells."""

from decimal import Decimal
from itertools import product

from batchq.core.values.cells import Amounts, StoredNumber


def test_plain_numbers_have_the_text_that_decimal_gives_them():
    fractions = ("", ".", ".50", ".000000", ".000001", ".0000000", ".0000001")
    for parts in product(("", "-", "+"), ("0", "007", "12", "9" * 40), fractions):
        text = "".join(parts)
        for cell in (text, StoredNumber(text)):
            value = Amounts("point").to_decimal(cell)
            assert (type(value), value) == (str, str(Decimal(text)))
    assert Amounts("comma").to_decimal("1.200") == "1200"
