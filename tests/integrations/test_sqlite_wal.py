"""Workers that write to a SQLite database in WAL mode, which the program that forked their pool had open."""

import pytest

from tests.support.program import Program

pytestmark = pytest.mark.process

SHOP = """
import gc, os, sqlite3, subprocess, sys
from functools import cache
from pathlib import Path

import batchq

gc.disable()
app = batchq.App()
COUNT = "import sqlite3; db = sqlite3.connect('shop.db'); print(*db.execute('SELECT count(*) FROM orders')); db.close()"
closed_r, closed_w = os.pipe()

def connect():
    db = sqlite3.connect("shop.db", timeout=60)
    db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS orders (id)")
    return db

own_connection = cache(connect)

def wait_for_the_caller(number):
    if number == 1:
        os.read(closed_r, 1)

def save(number):
    wait_for_the_caller(number)
    with own_connection() as db:
        db.execute("INSERT INTO orders VALUES (?)", [number])
    return number

def count_in_another_program():
    subprocess.run([sys.executable, "-c", COUNT], check=True)

def resume_workers():
    os.write(closed_w, b"x")
"""

MAP = """
{before}
results = batchq.map(save, range(20), processes=1)
next(results)
{during}
resume_workers()
list(results)
count_in_another_program()
"""

POOL = """
job = app.job(save, result=True)
{before}
with app.pool(1):
    job.enqueue(0).result()
    {during}
    resume_workers()
    job.enqueue_many([(number,) for number in range(1, 20)])
count_in_another_program()
"""


def run(tmp_path, source):
    return Program(tmp_path, {"script.py": SHOP + source}).run("script.py").stdout.split()


@pytest.mark.parametrize("source", [MAP, POOL], ids=["map", "pool"])
def test_writes_survive_when_the_caller_closes_its_connection(tmp_path, source):
    """The last connection deletes the log when it closes, and the first one truncates the shared memory."""
    during = "db.close(); count_in_another_program()"
    assert run(tmp_path, source.format(before="db = connect()", during=during)) == ["(1,)", "(20,)"]


def test_forgotten_connection_is_closed_before_the_fork(tmp_path):
    source = "connect()\nwith app.pool(1):\n    print(Path('shop.db-wal').exists())"
    assert run(tmp_path, source) == ["False"]


def test_writes_survive_the_collection_of_a_forgotten_connection(tmp_path):
    assert run(tmp_path, MAP.format(before="connect()", during="gc.collect()")) == ["(20,)"]


@pytest.mark.parametrize("source", [MAP, POOL], ids=["map", "pool"])
def test_database_file_is_complete_by_itself_after_the_pool(tmp_path, source):
    """A program may then copy or upload that one file."""
    source = source.format(before="db = connect()", during="db.close()")
    move = "os.mkdir('copy'); os.rename('shop.db', 'copy/shop.db'); os.chdir('copy')"
    assert run(tmp_path, source.replace("count_in", f"{move}\ncount_in")) == ["(20,)"]


def test_database_file_is_complete_by_itself_once_the_last_item_has_ended(tmp_path):
    """`zip` does not read past the last result, so the map's pool is still there."""
    source = """
db = connect()
results = batchq.map(abs, range(20), processes=1)
with db:
    db.executemany("INSERT INTO orders VALUES (? + ?)", zip(range(20), results))
db.close()
os.mkdir('copy'); os.rename('shop.db', 'copy/shop.db'); os.chdir('copy')
count_in_another_program()
"""
    assert run(tmp_path, source) == ["(20,)"]
