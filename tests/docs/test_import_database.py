"""The recipes for loading a database run against PostgreSQL and an HTTP server."""

import gzip
import sqlite3
import threading
from contextlib import closing
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler

import openpyxl
import pytest

from tests.docs.pages import DOCS, ROOT, blocks
from tests.docs.reader import Page, Reader


@pytest.fixture
def download(tmp_path):
    """Yield the address of a server that has a compressed file with the orders 4 to 1999."""
    rows = "".join(f"{number},Di Fox,1.00\n" for number in range(4, 2000))
    (tmp_path / "orders.csv.gz").write_bytes(gzip.compress(f"number,customer,total\n{rows}".encode()))
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_bad_row_fails_alone_and_a_download_is_loaded(tmp_path, postgres, download):
    page = Page(pools={"warehouse:app": "warehouse.py"})
    with Reader(tmp_path, page, {"https://example.org": download}) as reader:
        reader.env |= postgres.env | {"no_proxy": "127.0.0.1"}
        for block in blocks(DOCS / "import-database.md"):
            reader.read(block)
        reader.finish()
    assert postgres.execute("SELECT number FROM orders ORDER BY 1") == [(n,) for n in range(1, 2000) if n != 2]
    [_, failed] = openpyxl.load_workbook(tmp_path / "failed.xlsx").active.values
    assert "orders_total_check" in failed[1]
    assert failed[3:] == ("2", "Bo Chen", "-4.10")


def test_readme_loads_a_table(tmp_path, postgres):
    with Reader(tmp_path, Page(), {}) as reader:
        reader.env |= postgres.env
        for block in blocks(ROOT / "README.md"):
            if block.title or "psql" in block.text:
                reader.read(block)
    assert postgres.execute("SELECT sku, price::text FROM prices") == [("tea", "3.90")]
    [_, failed] = openpyxl.load_workbook(tmp_path / "failed.xlsx").active.values
    assert failed[3:] == ("rye", "-1")


def test_feed_makes_the_table_equal_the_second_file(tmp_path, postgres):
    with Reader(tmp_path, Page(pools={"shop:app": "shop.py"}), {}) as reader:
        reader.env |= postgres.env
        for block in blocks(DOCS / "feeds.md"):
            reader.read(block)
        reader.finish()
    expected = [("oat", "1.20"), ("rye", "1.80"), ("tea", "3.90")]
    assert postgres.execute("SELECT sku, price::text FROM prices ORDER BY 1") == expected
    assert postgres.execute("SELECT * FROM units") == [("loft", "barn")]


def test_recipe_for_another_database_fails_a_bad_row_alone(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    [code] = [block.text for block in blocks(DOCS / "import-database.md") if block.title == "stock.py"]
    exec(code, names := {"__name__": "stock"})
    (tmp_path / "stock.csv").write_text("sku,count\na,1\nb,-1\na,3\n")
    with closing(sqlite3.connect("stock.db")) as database, names["app"].testing() as jobs:
        database.execute("CREATE TABLE stock (sku PRIMARY KEY, count CHECK (count >= 0))")
        imported = names["app"].import_file("stock.csv", "save_stock", pack=True)
        jobs.run_pending()
        assert imported.progress().dead == 1
        assert database.execute("SELECT * FROM stock").fetchall() == [("a", 3)]
