"""Packs of text give the same table, failed rows and warnings as packs of values, also for dirty files."""

import random
import re

import pytest

from batchq.features.imports.open import opener
from batchq.features.imports.readers import totals
from batchq.features.imports.readers.plain import PlainLines
from tests.support.workbooks import xlsx
from tests.tables.shop import reasons

TABLE = """
    CREATE TYPE mood AS ENUM ('good', 'so so', 'Total');
    CREATE TABLE t (
        k int PRIMARY KEY, a int, b float8, c numeric(12,3), d bool, e date, f timestamp, g varchar(9),
        h text NOT NULL, i timestamptz(3), j mood, l real, m int NOT NULL DEFAULT 4 CHECK (m <> 7))
"""
TEXTS = ["tea", "", " a b ", '"a;b,c"', "Zoë", "\\.", "\\N", '""', '"a ""b"""', "NULL", "1.200"]
DIRTY = [
    *("", " 1", '"1,5"', "1.200", "00.5", "1e3", "N/A", "€3", "2027-02-29", "31.02.2027", "29.02.2028", "31/01/2027"),
    *("2027-01-31 24:00:00", "Total", "sum: x", "Yes", "9" * 18, "0.1234567", '"0,1234"', "1234567.89", "7", "1.", "-"),
    *("2027-01-31T10:00:00+01:00", "2027-01-31 10:00:00.12345", "4.00638E+12", '"two\r\n\\.\nlines"', '="007"', 'a"b'),
    *("much too long", "12.34.567", "k"),
]
#: The delimiter, the options, the numbers and the dates of each kind of file.
REGIONS = [
    (",", {"decimal": "point"}, ["1.5", "2", "-0.0", '"0.125"', "3.2500", ""], ["2028-02-28", "1999-12-31"]),
    (";", {"decimal": "comma", "date_order": "dmy"}, ["1,5", "2", "-1.234,50", '"0,1"'], ["01.02.2027", "2027-02-01"]),
    (",", {"decimal": "comma", "date_order": "mdy", "encoding": "cp1252"}, ['"1,5"', '"2"', '"1.234"'], ["01/02/2027"]),
]


def random_file(seed):
    draw = random.Random(seed)
    delimiter, options, numbers, days = REGIONS[seed % len(REGIONS)]
    times = [f"{day} 23:59:59" for day in days]
    forms = [["7", "-12", "007", '"-0"'], numbers, numbers, ["true", "0", "N", ""], [*days, ""], times, TEXTS, TEXTS]
    forms += [[*times, "2027-06-30T10:00:00.25-03:30"], ["good", '"so so"', ""], numbers[:2], ["1"]]
    lines = [delimiter.join("kabcdefghijlm")]
    for number in range(400):
        cells = (draw.choice(DIRTY if number > 20 and draw.random() < 0.02 else one) for one in forms)
        lines.append(delimiter.join([str(number if draw.random() < 0.99 else 3), *cells]))
    text = "".join(line + draw.choice(["\n", "\r\n"]) for line in lines)
    return text.encode(options.get("encoding", "utf-8")), options


def random_workbook(seed):
    draw = random.Random(seed)
    day, moment = (45396, "yyyy-mm-dd"), (45396.5, "yyyy-mm-dd hh:mm:ss")
    numbers = [2, -3, 40, None] if seed % 2 else [1.5, 2, -0.125, 1.234, None]
    texts = ["tea", None, " a b ", "a;b,c", "Zoë", "\\.", 'a "b"', 1.2]
    forms = [[7, -12, (7, "000")], numbers, numbers, [True, 0, "N"], [day, (45396, moment[1])], [moment], texts, texts]
    forms += [[moment], ["good", "so so", None], numbers[:2], [1]]
    dirty = [*(text for text in DIRTY if text != '="007"'), day, moment, (0.5, "[h]:mm"), 1e-7, 1e20, "=NA()", 1.234]
    rows = [list("kabcdefghijlm")]
    for number in range(400):
        cells = (draw.choice(dirty if number > 20 and draw.random() < 0.02 else one) for one in forms)
        rows.append([number if draw.random() < 0.99 else 3, *cells])
        rows += [[]] * (draw.random() < 0.02)
    return xlsx(Sheet=rows), {"suffix": "xlsx", "decimal": "comma" if seed % 2 else "point"}


@pytest.fixture
def plain(monkeypatch):
    """The lines that were not parsed."""
    lines, take = [], PlainLines.take

    def count_plain(*args):
        rows = take(*args)
        lines.extend(rows.value if rows else ())
        return rows

    monkeypatch.setattr(PlainLines, "take", count_plain)
    return lines


@pytest.mark.parametrize("write", [random_file, random_workbook])
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 60))])
def test_text_and_values_give_the_same_result(shop, monkeypatch, plain, write, seed):
    shop.sql(TABLE)
    data, options = write(seed)

    def load():
        imported = shop.send(shop.register("t"), data, **options)
        packs = [job._pack_fields["pack"] for job in shop.app.jobs(state="pending")]
        shop.jobs.run_pending()
        records = shop.sql("WITH gone AS (DELETE FROM t RETURNING *) SELECT gone::text FROM gone ORDER BY k")
        return (
            packs[0][:2],
            records,
            reasons(imported),
            [re.sub(r"file\d+", "", text) for text in imported.warnings],
        )

    as_text = load()
    monkeypatch.setattr(opener, "text_seed", lambda *args: b"")
    as_values = load()
    assert (as_text[0], as_values[0]) == ("[{", "[[")
    assert as_text[1:] == as_values[1:]
    # The reader parses each dirty line, and the next few.
    assert len(plain) > (25 if seed in (7, 31, 43) else 50)
    assert len(as_text[1]) + len(as_text[2]) == 400


@pytest.mark.parametrize("label", ["Shop total", '"Shop, ""A"" total:"', "Total"])
@pytest.mark.parametrize(("delimiter", "price", "total"), [(",", "1000.25", "200050"), (";", "1.000,25", "200.050")])
def test_total_of_lines_that_were_not_parsed_is_rejected(shop, plain, label, delimiter, price, total):
    shop.sql("CREATE TABLE t (name text PRIMARY KEY, price numeric)")
    names = [*(f"tea {number}" for number in range(150)), "Colgate Total", *(f"jam {number}" for number in range(49))]
    rows = [("name", "price"), *((name, price) for name in names), (label, total), ("milk", price), ("rye", price)]
    failed = shop.load("t", "".join(f"{delimiter.join(row)}\n" for row in rows))
    assert failed == {202: totals.IS_TOTAL}
    assert shop.value("SELECT count(*) FROM t WHERE price = 1000.25") == 202
    assert len(plain) > 90


def test_point_in_a_sheets_text_does_not_become_a_decimal_point(shop, plain):
    shop.sql("CREATE TABLE t (k int PRIMARY KEY, price numeric)")
    rows = [["k", "price"], [0, "1,5"], *([number, 2] for number in range(1, 20)), [20, "1.234"], [21, 1.234]]
    assert shop.load("t", xlsx(Sheet=rows), suffix="xlsx") == {}
    assert shop.sql("SELECT price::text FROM t WHERE k >= 20 ORDER BY k") == [("1234",), ("1.234",)]
    assert plain


def test_long_quoted_text_is_not_parsed_and_keeps_its_limit(shop, plain):
    shop.sql("CREATE TABLE t (k int PRIMARY KEY, note text, code varchar(4))")
    lines = "".join(f'{number},"{'a, ""b"" ' * 50}","a,""b"\n' for number in range(120))
    failed = shop.load("t", f'k,note,code\n{lines}120,x,"a,""bc"\n121,x,y\n')
    assert list(failed) == [122]
    assert shop.sql("SELECT DISTINCT note, code FROM t WHERE k < 120") == [('a, "b" ' * 50, 'a,"b')]
    assert len(plain) > 10
