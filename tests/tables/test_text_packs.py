"""Packs of text give the same table, failed rows and warnings as packs of values, also for dirty files."""

import random

import pytest

from batchq.features.imports.open import opener
from batchq.features.imports.readers.plain import PlainLines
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


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 60))])
def test_text_and_values_give_the_same_result(shop, monkeypatch, seed):
    shop.sql(TABLE)
    data, options = random_file(seed)
    plain, take = [], PlainLines.take

    def count_plain(*args):
        rows = take(*args)
        plain.extend(rows.value if rows else ())
        return rows

    def load():
        imported = shop.send(shop.register("t"), data, **options)
        packs = [job._pack_fields["pack"] for job in shop.app.jobs(state="pending")]
        shop.jobs.run_pending()
        records = shop.sql("WITH gone AS (DELETE FROM t RETURNING *) SELECT gone::text FROM gone ORDER BY k")
        return (
            packs[0][:2],
            records,
            reasons(imported),
            [text.partition(".csv")[2] or text for text in imported.warnings],
        )

    monkeypatch.setattr(PlainLines, "take", count_plain)
    as_text = load()
    monkeypatch.setattr(opener, "text_seed", lambda *args: b"")
    as_values = load()
    assert (as_text[0], as_values[0]) == ("[{", "[[")
    assert as_text[1:] == as_values[1:]
    assert len(plain) > 100
    assert len(as_text[1]) + len(as_text[2]) == 400
