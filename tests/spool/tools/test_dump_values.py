"""A dump keeps every value that jobs can store."""

import json
import random
import re
import sqlite3
import struct
from contextlib import closing
from datetime import date, datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from batchq import App, Dead, current_job
from batchq.core.util.clock import SYSTEM
from batchq.spool import SpoolStore
from batchq.spool.disk.database import FileDatabase
from batchq.spool.tools import dump
from tests.spool.tools.helpers import dumped

TEXTS = ["{", "}", '"', "\\", " ", "é", "\u2028", "😀", '],"result":', "$batchq", "null"]
REWRITES = {
    "unchanged": lambda line: line,
    "reformatted": lambda line: json.dumps(json.loads(line)).encode(),
    "of 0.11.0": lambda line: re.sub(rb',"result_prefix":"[^"]*"(?=}}$)', b"", line),
}


def a_text(rng):
    return "x" + "".join(rng.choices(TEXTS, k=rng.randrange(5))) + "x"


def a_value(rng, depth=0):
    kinds = [
        lambda: rng.choice([None, True, -0.0, 1e16, float("inf"), float("nan"), "\0\n\t"]),
        lambda: struct.unpack("d", rng.randbytes(8))[0],
        lambda: rng.choice([-1, 1]) * rng.getrandbits(rng.choice([8, 53, 64, 200])),
        lambda: rng.randbytes(rng.randrange(8)),
        lambda: a_text(rng),
        lambda: [a_value(rng, depth + 1) for _ in range(rng.randrange(4))],
        lambda: {a_text(rng): a_value(rng, depth + 1) for _ in range(rng.randrange(4))},
    ]
    return rng.choice(kinds if depth < 3 else kinds[:5])()


def fill(folder, rng, monkeypatch):
    app = App("memory:")

    @app.job(name="echo", result="1d", durable=True)
    def echo(value):
        return current_job().step("save", lambda: value)

    @app.job(name="typed", result="1d")
    def typed(amount: Decimal, data: bytes) -> tuple[Decimal, date, bytes]:
        return amount, date(2030, 1, 2), data

    @app.job(name="price", result="1d")
    def price(amount: Decimal) -> Decimal:
        return amount

    @app.job(name="due", result="1d")
    def due() -> datetime:
        return datetime(2030, 3, 28, 9, tzinfo=ZoneInfo("Europe/Berlin"))

    @app.job(name="die")
    def die(text):
        current_job().checkpoint(text)
        raise Dead(text)

    def open_spool(retention, clock):
        return SpoolStore(folder, retention=retention, clock=clock)

    monkeypatch.setattr("batchq.testing.harness.HarnessStore", open_spool)
    with app, app.testing() as jobs:
        for _ in range(15):
            amount = Decimal(rng.getrandbits(80)).scaleb(-2)
            echo.options(group=a_text(rng), sequence=a_text(rng)).enqueue(a_value(rng))
            echo.options(unique=a_text(rng), delay=60).enqueue(a_value(rng))
            typed.enqueue(amount, rng.randbytes(4))
            price.enqueue(amount)
            die.enqueue(a_text(rng))
        due.enqueue()
        jobs.run_pending()
        assert app.store.stats("default").counts["completed"] == 46


def contents(folder):
    with closing(sqlite3.connect(folder / "queue.db")) as db:
        found = {name: db.execute(f"SELECT * FROM {name}").fetchall() for name in dump.TABLES}
        return found | {"note": db.execute("SELECT seq,reason,errors,result FROM note").fetchall()}


@pytest.mark.gate
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 20))])
def test_generated_values_survive_a_dump(tmp_path, monkeypatch, seed):
    fill(tmp_path / "old", random.Random(seed), monkeypatch)
    lines, expected = dumped(tmp_path / "old"), contents(tmp_path / "old")
    for name, rewrite in REWRITES.items():
        with closing(FileDatabase(str(tmp_path / name), clock=SYSTEM, durability="power")) as database:
            dump.load(database, map(rewrite, lines))
        if name == "of 0.11.0":
            # Such a dump does not distinguish a result of None from no result.
            expected["note"] = [(*rest, b"" if result == b"null" else result) for *rest, result in expected["note"]]
        for table, rows in contents(tmp_path / name).items():
            assert rows == expected[table], (name, table)
