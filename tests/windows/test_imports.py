"""Imports and their corrections, with files as Excel writes and holds them."""

import os
import time
from pathlib import Path

import openpyxl
import pytest
import redis

from batchq.host import native
from tests.support.waiting import until


class Rows:
    """Writes files for the handler `load`, imports them, and reads what the pool has loaded."""

    def __init__(self, url, batchq):
        self.key = f"loaded:{os.urandom(6).hex()}"
        self.client = redis.Redis.from_url(url, decode_responses=True)
        self._batchq = batchq

    def text(self, *rows):
        return "".join(f"{line}\r\n" for line in ("key,number,name", *(f"{self.key},{row}" for row in rows)))

    def write(self, name, *rows):
        Path(name).write_bytes(self.text(*rows).encode("utf-8-sig"))

    def run(self, *arguments, **options):
        return self._batchq("import", *arguments, "--job", "load", "--types", "handler", "--follow", **options)

    def loaded(self, count):
        until(lambda: self.client.llen(self.key) >= count, f"{count} rows are loaded")
        return sorted(self.client.lrange(self.key, 0, -1))


@pytest.fixture
def rows(pool_url, batchq):
    rows = Rows(pool_url, batchq)
    with rows.client:
        yield rows


def test_corrected_file_runs_only_its_failed_rows(rows, batchq, folder):
    rows.write("people.csv", "1,Zoë\x1a", "-2,Łukasz", "three,李")
    assert "1 completed, 1 dead" in rows.run("people.csv", code=1)
    rows.write("people.csv", "1,Zoë\x1a", "2,Łukasz", "3,李")
    rows.run("people.csv")
    assert rows.loaded(3) == ["1 Zoë\x1a", "2 Łukasz", "3 李"]
    assert "people.csv" in batchq("imports")
    beside_state = (folder / ".batchq/spool.imports").glob("*.json.*")
    assert {path.suffix for path in beside_state} == {".lock", ".rows", ".spellings"}


def test_later_import_knows_which_rows_a_table_has_corrected(rows):
    rows.write("people.csv", "1,Ann", "two,Bob")
    rows.run("people.csv", "--failed", "failed.csv", code=1)
    table = Path("failed.csv")
    table.write_bytes(table.read_bytes().replace(b'"two"', b'"2"'))
    rows.run("failed.csv")
    rows.write("people.csv", "1,Ann", "two,Bob", "3,Cy")
    assert "its correction has been imported" in rows.run("people.csv", "--only-changed")
    assert rows.loaded(3) == ["1 Ann", "2 Bob", "3 Cy"]


def test_patterns_are_expanded(rows):
    rows.write("a [1].csv", "1,Ann")
    rows.write("b [1].csv", "2,Bob")
    rows.write("c 1.csv", "3,Cy")
    assert "2 jobs" in rows.run("* [1].csv")
    assert rows.loaded(2) == ["1 Ann", "2 Bob"]
    assert "*.xlsx can't be opened" in rows.run("*.xlsx", code=2)


def test_stdin_is_binary(rows):
    rows.run("-", stdin=rows.text("1,A\x1a", "2,B").encode())
    assert rows.loaded(2) == ["1 A\x1a", "2 B"]


def test_workbook_is_imported(rows):
    book = openpyxl.Workbook()
    for row in (["key", "number", "name"], [rows.key, 1, "Zoë"], [rows.key, 2, "Zoë"]):
        book.active.append(row)
    book.save("people.xlsx")
    rows.run("people.xlsx")
    assert rows.loaded(2) == ["1 Zoë", "2 Zoë"]


def test_table_that_stays_open_is_kept_and_the_error_says_why(rows, folder):
    rows.write("people.csv", "-1,Ann")
    rows.run("people.csv", "--failed", "failed.csv", code=1)
    with open("failed.csv", "rb") as held:
        output = rows.run("people.csv", "--failed", "failed.csv", code=1)
        assert b"Ann" in held.read()
    assert "failed.csv: Permission denied (if a program such as Excel has the file open" in output
    assert list(folder.glob(".batchq-*")) == []


@pytest.mark.parametrize("operation", ["replace", "remove"])
def test_operation_waits_for_a_scanner(operation, monkeypatch):
    Path("old").write_bytes(b"old")
    Path("new").write_bytes(b"new")
    with open("old", "rb") as scanner:
        monkeypatch.setattr(time, "sleep", lambda seconds: scanner.close())
        if operation == "replace":
            native.replace("new", "old")
        else:
            native.remove("old")
        assert scanner.closed
    assert [path.read_bytes() for path in Path().iterdir()] == [b"new"]
