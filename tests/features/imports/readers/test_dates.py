"""The order of day and month, and two-digit years."""

import json
from datetime import date

import pytest

from batchq.features.imports.readers import date_order, source
from batchq.features.imports.readers.rows import InputRefused
from tests.support.imports import split
from tests.support.workbooks import xlsx

EUROPEAN = [f"{day:02}/03/2026" for day in range(1, 32)]
AMERICAN = [f"03/{day:02}/2026" for day in range(1, 32)]
MARCH = [f"2026-03-{day:02}" for day in range(1, 32)]
#: With this in each row, the sample ends before the 13th.
REMARK = "x" * (source.SAMPLE // 10)


def csv(cells):
    return ("day,remark\n" + "".join(f"{cell},{REMARK}\n" for cell in cells)).encode()


def ndjson(cells):
    return "".join(json.dumps({"day": cell, "remark": REMARK}) + "\n" for cell in cells).encode()


def workbook(cells):
    return xlsx(Sheet=[["day", "remark"], *([cell, REMARK] for cell in cells)])


@pytest.mark.parametrize(("name", "write"), [("in.csv", csv), ("in.ndjson", ndjson), ("in.xlsx", workbook)])
@pytest.mark.parametrize("cells", [EUROPEAN, AMERICAN])
def test_later_rows_of_a_sorted_file_decide_the_order(read, name, write, cells):
    assert [row["day"] for row in read.values(name, write(cells), types="day:day")] == MARCH


def test_times_and_positional_rows_do_not_hide_the_order(read):
    cells = [f"{cell} {hour}" for cell in AMERICAN[:15] for hour in ("9:30 PM", "1:05 AM")]
    values = read.values("in.csv", csv(cells), types="day:datetime", positional=True)
    assert values[2][0] == "2026-03-02T21:30:00"


def test_sorted_column_decides_for_an_unsorted_one(read):
    rows = [f"0{1 + number % 2}/04/2026,{cell},{REMARK}\n" for number, cell in enumerate(EUROPEAN)]
    values = read.values("in.csv", f"due,day,remark\n{''.join(rows)}".encode(), types="due:day,day:day")
    assert values[0]["due"] == "2026-04-01"


@pytest.mark.parametrize(
    "cells",
    [
        pytest.param(AMERICAN[:12], id="no deciding day"),
        pytest.param([*AMERICAN[:12], "30/12/2026", "31/12/2026"], id="two deciding days"),
        pytest.param(AMERICAN[:12] + EUROPEAN[12:], id="not sorted"),
        pytest.param([*EUROPEAN, "04/13/2026"], id="both orders"),
    ],
)
def test_doubtful_order_is_still_refused(read, cells):
    with pytest.raises(InputRefused, match="Cannot detect the date order"):
        read("in.csv", csv(cells), types="day:day")


def test_search_ends_at_its_limit(read, monkeypatch):
    monkeypatch.setattr(date_order, "MAX_ROWS", 14)
    with pytest.raises(InputRefused, match="Cannot detect the date order"):
        read("in.csv", csv(EUROPEAN), types="day:day")


def test_refusal_names_the_order_of_the_last_import(spool):
    flags = ("--job", "load", "--types", "day:day", "--only-changed")
    spool.run("import", spool.write("in.csv", "n,day\n1,31.01.2026\n"), *flags)
    done = spool.run("import", spool.write("in.csv", "n,day\n2,01.02.2026\n"), *flags)
    assert (done.code, len(spool.jobs())) == (2, 1)
    assert done.err.endswith("The last import of this path or name had --date-order dmy.\n")


@pytest.mark.parametrize(
    ("cells", "is_suspect"),
    [
        (["07/15/83", "04/20/68", "12/21/67"], True),
        (["04/20/68", "07/15/83"], True),
        (["04/20/68", "07/15/11"], False),
        (["04/20/2068", "07/15/83"], False),
        (["07/15/83", f"12/31/{(date.today().year + 9) % 100}"], False),
    ],
)
def test_two_digit_year_that_may_be_a_century_late_is_rejected(read, cells, is_suspect):
    text = "n,born\n" + "".join(f"1,{cell}\n" for cell in cells)
    good, bad = split(read("in.csv", text.encode(), types="born:day", date_order="mdy"))
    assert ("1968 or 2068" in str(bad), len(good)) == (is_suspect, 1 if is_suspect else 2)


def test_import_doubts_the_same_years_after_new_year(read):
    text = b"n,born\n1,07/15/83\n2,04/20/38\n"
    rejected = [
        split(read("in.csv", text, types="born:day", date_order="mdy", began=date(year, 1, 1)))[1]
        for year in (2027, 2028)
    ]
    assert list(map(len, rejected)) == [1, 0]
