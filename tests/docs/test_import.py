"""The guide to imports runs with a pool and an HTTP server, and the recipe for packs with SQLite."""

import gzip
import sqlite3
import threading
import zipfile
from contextlib import closing
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from tests.docs.pages import DOCS, blocks
from tests.docs.reader import Page, Reader


def correct_rows(folder: Path) -> None:
    """Edit the table of failed rows as import.md describes."""
    with zipfile.ZipFile(folder / "failed.xlsx") as workbook:
        parts = {name: workbook.read(name) for name in workbook.namelist()}
    with zipfile.ZipFile(folder / "failed.xlsx", "w") as workbook:
        for name, part in parts.items():
            workbook.writestr(name, part.replace(b">maybe<", b">true<").replace(b">-12<", b">12<"))


@pytest.fixture
def download(tmp_path):
    """Yield the address of a server that has a compressed file with the orders 100 to 199."""
    rows = "".join(f"{number},true,1.00\n" for number in range(100, 200))
    (tmp_path / "orders.csv.gz").write_bytes(gzip.compress(f"number,paid,total\n{rows}".encode()))
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.process
def test_rows_are_imported_corrected_and_downloaded(tmp_path, download):
    page = Page(pools={"app:app": "app.py"}, edits={"batchq import failed.xlsx": correct_rows})
    with Reader(tmp_path, page, {"https://example.org": download}) as reader:
        reader.env |= {"no_proxy": "127.0.0.1"}
        for block in blocks(DOCS / "import.md"):
            reader.read(block)
        reader.finish()
    [printed] = [output for command, output in reader.outputs.items() if command.startswith("curl")]
    assert "100 completed, 0 dead, 0 rejected" in printed


def test_recipe_for_another_database_fails_a_bad_row_alone(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    [code] = [block.text for block in blocks(DOCS / "batch-handlers.md") if block.title == "stock.py"]
    exec(code, names := {"__name__": "stock"})
    (tmp_path / "stock.csv").write_text("sku,count\na,1\nb,-1\na,3\n")
    with closing(sqlite3.connect("stock.db")) as database, names["app"].testing() as jobs:
        database.execute("CREATE TABLE stock (sku PRIMARY KEY, count CHECK (count >= 0))")
        imported = names["app"].import_file("stock.csv", "save_stock", pack=True)
        jobs.run_pending()
        assert imported.progress().dead == 1
        assert database.execute("SELECT * FROM stock").fetchall() == [("a", 3)]
