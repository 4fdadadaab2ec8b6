"""Numbered placeholders cause no warning on Python 3.12.0 to 3.12.3, and their replacement binds the same values."""

import re
import sqlite3
from contextlib import closing

import pytest

from batchq import App
from batchq.spool.engine.placeholders import PlainPlaceholders
from batchq.spool.engine.schema import STATEMENTS
from batchq.spool.store import SpoolStore  # noqa: F401 - registers the statements

pytestmark = pytest.mark.filterwarnings("error::DeprecationWarning")


def test_repeated_reordered_and_skipped_numbers_get_their_values():
    with closing(sqlite3.connect(":memory:", factory=PlainPlaceholders)) as db:
        db.execute("CREATE TABLE t(a,b,c)")
        db.execute("INSERT INTO t VALUES(?,?,?)", (1, 2, 3))
        db.execute("INSERT INTO t VALUES(?11,?1,?11)", range(1, 12))
        db.executemany("INSERT INTO t VALUES(?3,?1,?1)", iter(["abc", "def"]))
        assert db.execute("SELECT * FROM t").fetchall() == [(1, 2, 3), (11, 1, 11), ("c", "a", "a"), ("f", "d", "d")]


def test_statement_without_values_is_left_alone():
    with closing(sqlite3.connect(":memory:", factory=PlainPlaceholders)) as db:
        assert db.execute("SELECT 'what?1'").fetchall() == [("what?1",)]


def test_no_statement_mixes_numbered_and_plain_placeholders():
    numbered = [statement for statement in STATEMENTS if re.search(r"\?\d", statement)]
    assert len(numbered) > 30
    assert [statement for statement in numbered if re.search(r"\?(?!\d)", statement)] == []


@pytest.mark.parametrize("url", ["memory:", "spool:{}/spool"])
def test_store_causes_no_warning(url, tmp_path):
    with App(url.format(tmp_path)) as app:
        app.enqueue("greet", job_id="one")
        assert app.get("one").state == "pending"
