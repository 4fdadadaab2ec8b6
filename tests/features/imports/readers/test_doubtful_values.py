"""What an import can tell to be wrong does not run, and its advice leads to no wrong value."""

import os
from datetime import date
from decimal import Decimal

import pytest

from batchq import ConfigError, ImportRefused
from tests.features.imports.converting import Shop
from tests.features.imports.helpers import load, work

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


@pytest.fixture
def shop(spool):
    return Shop(spool)


@pytest.mark.parametrize(
    ("rows", "items"),
    [
        ("Tea;1,50\nJam;2,25\nTotal;3,75", ["Tea", "Jam"]),
        ("Tea;1,50\nJam;2,25\n;3,75", ["Tea", "Jam"]),
        ("Tea;1,50\nJam;2,25\nSubtotal;3,75\nOil;4\nSubtotal;4\nGrand total;7,75", ["Tea", "Jam", "Oil"]),
        ("Tea;1,50\nJam;2,25\nOil;3,75", ["Tea", "Jam", "Oil"]),
        ("Tea;1,50\nJam;2,25\nColgate Total;2,99", ["Tea", "Jam", "Colgate Total"]),
    ],
)
def test_total_that_adds_up_is_rejected(shop, rows, items):
    shop.deploy("item: str, price: Decimal").send(f"item;price\n{rows}\n")
    assert [item for item, _ in shop.work()] == items


@pytest.mark.parametrize("first", ["Total food", ""])
def test_row_with_more_text_than_a_subtotal_is_data(shop, first):
    rows = f"Tea,a,1\nJam,b,2\n{first},,3\nColgate Total,c,4\nTotal Care floss,d,5\nTotal care,,9\nGrand total,,12\n"
    shop.deploy("item: str, code: str, price: int").send(f"item,code,price\n{rows}")
    assert [item for item, *_ in shop.work()] == ["Tea", "Jam", "Colgate Total", "Total Care floss"]


def test_total_stays_rejected_until_it_is_edited(shop):
    shop.deploy("item: str, price: int").send("item,price\nTea,1\nJam,2\nSum,3\n")
    shop.work()
    shop.correct()
    assert shop.work() == []
    shop.correct(('"Sum"', '"Dim sum"'))
    assert shop.work() == [("Dim sum", 3)]


def test_amount_with_a_currency_needs_its_decimal_mark(shop):
    with pytest.raises(ImportRefused, match="decimal mark") as refusal:
        shop.deploy("n: int, rent: Decimal").send("n,rent\n1,2.500 €\n")
    assert refusal.value.__notes__[0].endswith("(In Python: decimal=)")
    shop.send("n,rent\n1,2.500 €\n", decimal="comma")
    shop.send("n,rent\n2,2.500\n", "plain.csv")
    assert shop.work() == [(1, 2500), (2, Decimal("2.5"))]


def test_column_with_both_marks_gets_no_advice_to_choose_one(shop):
    with pytest.raises(ImportRefused, match="both decimal points and decimal commas") as refusal:
        shop.deploy("n: int, kg: float").send("n;kg\n1;1.5\n2;2,5\n3;8,125\n")
    assert "--decimal" not in refusal.value.__notes__[0]


@pytest.mark.parametrize("by_position", [{}, {"positional": True}], ids=["keywords", "positions"])
def test_worker_that_validates_gets_no_cell_that_a_list_of_types_has_left_out(shop, by_position):
    text = "n;price\n1;1.200\n2;2.450\n"
    shop.deploy("n: int, price: Decimal", validate=True)
    with pytest.raises(ConfigError, match="as text instead of the annotated type"):
        shop.send(text, types="n:int", decimal="comma", **by_position)
    shop.send(text, types="n:int,price:decimal", decimal="comma", **by_position)
    assert shop.work() == [(1, 1200), (2, 2450)]


def test_list_of_types_cannot_leave_an_annotated_cell_as_text(shop):
    with pytest.raises(
        ConfigError, match=r"receives paid as text .* a list in --types \(types= in Python\).* annotate each"
    ):
        shop.deploy("n, paid: bool").send("n,paid\n1,false\n", types="n:int")
    shop.send("n,paid\n1,false\n", types="n:int,paid:bool")
    assert shop.work() == [(1, False)]


def test_short_dates_with_one_reading_need_no_option_even_in_their_table(shop):
    shop.deploy("n: int, day: date").send("n,day\n1,1/31/26\nmany,2/1/26\n")
    shop.correct(("many", "2"))
    assert shop.work() == [(1, date(2026, 1, 31)), (2, date(2026, 2, 1))]


@pytest.mark.parametrize("cell", ["2/1/26", "04/20/66"])
def test_short_date_with_a_doubtful_order_or_century_refuses_the_file(shop, cell):
    with pytest.raises(ImportRefused, match="date order"):
        shop.deploy("n: int, day: date").send(f"n,day\n1,{cell}\n")


def test_row_without_the_handlers_values_gets_a_rule_and_no_optional_type(shop, caplog):
    text = "day,amount,balance\n,,100\n2026-01-31,5,105\n2026-02-01,6,111\n"
    shop.deploy("day: date, amount: int").send(text, ignore_extra=True)
    assert ("--exclude-rows day=" in caplog.text, "| None" in caplog.text) == (True, False)


def test_short_last_row_gets_a_rule(spool):
    load(spool, "id,qty,state\n1,1,ok\n2,2,ok\nRecords,2\n").ended(1, "--exclude-rows id=Records")


@pytest.mark.parametrize(
    ("name", "text", "warns"), [("a.csv", "", True), ("a.json", "[]", True), ("a.csv", "n\n", False)]
)
def test_empty_file_says_so(shop, name, text, warns):
    assert shop.deploy("n: int").send(text, name).warnings == [f"{name}: the file is empty."] * warns


@pytest.mark.parametrize("option", ["--group", "--sequence"])
def test_file_of_another_customer_is_no_correction(spool, option):
    load(spool, "id,qty,state\n1,1,ok\n2,many,ok\n", option, "acme")
    work(spool)
    load(spool, "id,qty,state\n1,1,ok\n2,2,ok\n", option, "initech").ended(0)
    assert len(work(spool)) == 2


@pytest.mark.parametrize("is_restored", [True, False])
def test_file_runs_again_only_if_it_was_restored_after_another_hosts_version(spool, monkeypatch, is_restored):
    for host, qty in ("a", 7), ("b", 5):
        load(spool, f"id,qty,state\n1,{qty},ok\n", "--state-dir", host).ended(0)
    # Both hosts share this folder, so the time stands for a file that host a has kept or has written again.
    written_ms = 2 * os.stat(spool.folder).st_mtime_ns // 10**6 if is_restored else 1
    monkeypatch.setattr("batchq.features.imports.readers.source.InputSource.written_ms", written_ms)
    load(spool, "id,qty,state\n1,7,ok\n", "--state-dir", "a").ended(0)
    assert [job.kwargs["qty"] for job in spool.jobs()] == [7, 5, 7][: 2 + is_restored]
