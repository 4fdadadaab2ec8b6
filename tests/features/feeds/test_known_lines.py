"""Skipping the lines that a feed knows gives exactly the result of reading every line."""

import random
import re
import sqlite3
import warnings
from contextlib import closing
from datetime import date
from decimal import Decimal
from pathlib import Path

import pytest

from batchq import App, ImportRefused, ImportStopped
from batchq.features.feeds import known_lines
from batchq.features.imports.open import sample
from batchq.features.imports.readers import csv_rows, source, totals
from tests.support.seeds import asked_seeds

HEADER = "sku,name,price,count,day"
#: Lines that are rejected, warned of, or read by what other rows have decided.
ODD = (
    *(
        "",
        ",,,,",
        "x,1",
        "short,row,1",
        HEADER,
        ",no key,1,1,",
        'q1,"two\nlines",1,1,',
        'q2,"stray,1,1,',
        'q3,"a"b,1,1,',
    ),
    *("Total,,,5,", "t,Sum,1,1,", "Total,all,7,7,", "Total: north,x,1,1,", "Subtotal,x,1,1,", "nul,\0,1,1,"),
    *("e1,euro,€5,1,", "e2,dollar,$5,1,", "n1,null,1,N/A,null", "d1,dmy,1,1,31/01/2026", "d2,both,1,1,02/01/2026"),
    *("d3,mdy,1,1,01/31/2026", 'c1,group,1,"1,000",', "c2,point,1,2.0,", "u1,unix,1,1,1800000000", "skip,me,1,1,"),
    *("b1,bad,x,1,", "b2,bad,1,1.5,", "b3,bad,1,1,2026-02-30", 'f,="007",1,1,', "big,x,1,99999999999999999999,"),
    *("4.00638E+12,key,1,1,", "r1,4.00638E+12,1,1,", "r2,1.5,1,1,", "é-1,accent,1,1,", "e-1,plain,1,1,"),
)
OPTIONS = [
    *({},) * 6,
    {"on_removed": None},
    {"exclude_rows": ["sku=skip"]},
    {"short_rows": True},
    {"date_order": "mdy"},
    {"drop": ["name"]},
]
ONCE = [*({},) * 12, {"restart": True}, {"strict": True}, {"dry_run": True}, {"max_removed": 1}]


def edited(rows, draw):
    rows = rows.copy()
    for _ in range(draw.randrange(8)):
        place, other = draw.randrange(len(rows)), draw.choice([draw.randrange(len(rows)), 1, len(rows)])
        key, _, rest = (row := rows[place]).partition(",")
        match draw.randrange(12):
            case 0:
                del rows[place]
            case 1:
                rows[place] = f"{key},changed,{draw.randrange(99)}.50,,"
            case 2:
                rows.insert(other, row)
            case 3:
                rows.insert(other, f"{key},other,{draw.choice('1x')},1,")
            case 4:
                rows[place] = f"{key.swapcase()},{rest}"
            case 5:
                rows.insert(other, f"{key.replace('-', '-0')},{rest}")
            case 6:
                rows.insert(other, rows.pop(place))
            case 7:
                inner = "\n".join(one for one in rows[place : place + 6] if '"' not in one)
                rows.insert(other, f'w{place},"holds known lines\n{inner}\n",1,1,')
            case 8:
                odd = [one for one in rows if one in ODD or "-0" in one.partition(",")[0]]
                rows = [one for one in rows if one not in draw.sample(odd, min(1, len(odd)))]
            case _:
                rows.insert(other, draw.choice(ODD))
    return rows


def row(sku: str, price: Decimal, count: int | None, day: date | None, name: str = ""): ...


class Shop:
    def __init__(self, folder, monkeypatch):
        self.app, self.path, self.calls, self.down = App(), folder / "prices.csv", [], set()
        #: The number of lines that each import has skipped.
        self.skipped = []
        finish = known_lines.KnownLines.finish
        monkeypatch.setattr(
            known_lines.KnownLines, "finish", lambda one: (self.skipped.append(one.skipped), finish(one))
        )
        self.deploy(row)

    def deploy(self, signature):
        self.app.registry.clear()

        @self.app.job(name="save", max_attempts=1, batch=70, signature=signature, validate=True)
        def save(jobs):
            self.calls.append([(job.kwargs, job.metadata) for job in jobs])
            for job in jobs:
                if job.kwargs["sku"] in self.down:
                    job.fail("down")

        self.app.job(name="remove", max_attempts=1)(lambda sku: self.calls.append(sku))

    def send(self, rows, header=HEADER, **options):
        """Return everything that a user can see of an import."""
        self.path.write_text("\n".join([header, *rows, ""]))
        options = {"name": "prices", "key": "sku", "on_removed": "remove", "pack": True} | options
        with warnings.catch_warnings(record=True, action="always") as caught:
            try:
                done = self.app.import_file(self.path, "save", **options)
                failed = [] if options.get("dry_run") else [cells[1:] for cells in done.failed().rows]
                result = done.summary.counts, done.summary.feed, done.summary.first_jobs, done.warnings, failed
            except (ImportRefused, ImportStopped) as error:
                result = repr(error), getattr(getattr(error, "summary", None), "counts", None)
        return result, [str(one.message) for one in caught if one.category is not ResourceWarning]


def records(jobs):
    [path] = Path(jobs.state_dir).glob("*.keys")
    with closing(sqlite3.connect(path)) as db:
        return db.execute("SELECT * FROM records").fetchall()


@pytest.fixture(autouse=True)
def small_files_skip(monkeypatch):
    monkeypatch.setattr(sample, "MAX_ROWS", 5)
    monkeypatch.setattr(totals, "_MAX_SUMMED", 10)
    monkeypatch.setattr(csv_rows, "_LINES_AT_ONCE", 10)
    monkeypatch.setattr(known_lines, "_PAGE_LINES", 50)
    monkeypatch.setattr(source, "SAMPLE", 1000)
    monkeypatch.setattr(source, "BLOCK", 2000)
    monkeypatch.setattr("batchq.features.feeds.reading._PAGE_ROWS", 10)


def clean_rows(count=200):
    return [f"k-{n},item {n},{n}.25,{n % 5 or ''},2026-01-{n % 28 + 1:02}" for n in range(1, count)]


def transcript(shop, seed):
    draw = random.Random(seed)
    first = rows = clean_rows()
    options = draw.choice(OPTIONS)
    with shop.app.testing() as jobs:
        shop.send(rows, **options)
        for _ in range(8):
            rows = edited(draw.choice([rows, rows, rows, first]), draw)
            if draw.random() < 0.1:
                options = draw.choice(OPTIONS)
            seen = [shop.send(rows, **options | draw.choice(ONCE))]
            if "feeds accept" in shop.app.feeds()[0].advice and draw.random() < 0.8:
                shop.app.accept_feed("prices", old_keys=draw.choice(["keep", "remove"]))
                seen.append(shop.send(rows, **options))
            shop.down = {f"k-{draw.randrange(200)}" for _ in range(draw.randrange(3))}
            if draw.random() < 0.9:
                jobs.run_pending()
            yield re.sub(r"import-\w+", "", repr(seen)), shop.calls.copy(), records(jobs)
            shop.calls.clear()


@pytest.mark.gate
@pytest.mark.parametrize("seed", asked_seeds("0-3"))
def test_dirty_files_give_the_same_calls_counts_messages_and_records(tmp_path, monkeypatch, seed):
    shop = Shop(tmp_path, monkeypatch)
    skipping = list(transcript(shop, seed))
    if not any(shop.skipped):
        pytest.skip("an early row has changed the rules for every file")
    monkeypatch.setattr(known_lines, "MAX_LINES", 0)
    shop = Shop(tmp_path, monkeypatch)
    for expected, found in zip(transcript(shop, seed), skipping, strict=True):
        assert found == expected
    assert not any(shop.skipped)


@pytest.fixture
def shop(tmp_path, monkeypatch):
    shop = Shop(tmp_path, monkeypatch)
    with shop.app.testing() as shop.jobs:
        shop.send(clean_rows())
        shop.jobs.run_pending()
        shop.calls.clear()
        yield shop


def test_next_file_reads_little_more_than_its_changes(shop):
    rows = clean_rows()
    rows[100] = "k-101,changed,1,1,"
    del rows[150]
    shop.send(rows)
    shop.jobs.run_pending()
    assert shop.skipped[-1] > 150
    assert [call if type(call) is str else call[0][0]["name"] for call in shop.calls] == ["k-151", "changed"]


def other_annotation(sku: str, price: Decimal | None, count: int | None, day: date | None, name: str = ""): ...


@pytest.mark.parametrize("change", ["header", "option", "annotation", "release"])
def test_any_change_to_the_rules_makes_every_line_unknown(shop, monkeypatch, change):
    if change == "annotation":
        shop.deploy(other_annotation)
    if change == "release":
        monkeypatch.setattr("batchq.features.feeds.reading.__version__", "9")
    options = {"header": {"header": HEADER.upper()}, "option": {"date_order": "dmy"}}.get(change, {})
    for _ in range(2):
        shop.send(clean_rows(), **options)
        shop.jobs.run_pending()
    assert [count > 0 for count in shop.skipped] == [False, False, True]
    assert shop.calls == []


def test_lines_are_not_trusted_after_an_import_by_a_release_that_has_none(shop):
    [path] = Path(shop.jobs.state_dir).glob("*.keys")
    with closing(sqlite3.connect(path)) as db:
        lines = db.execute("SELECT * FROM lines").fetchall()
    shop.send([row.replace("item 99,", "other,") for row in clean_rows()])
    shop.jobs.run_pending()
    with closing(sqlite3.connect(path)) as db, db:
        db.execute("DELETE FROM lines")
        db.executemany("INSERT INTO lines VALUES(?,?,?)", lines)
    shop.send(clean_rows())
    shop.jobs.run_pending()
    assert [call[0][0]["name"] for call in shop.calls] == ["other", "item 99"]
