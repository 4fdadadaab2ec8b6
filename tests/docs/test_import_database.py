"""The recipes for loading a database run against PostgreSQL and an HTTP server."""

import gzip
import subprocess
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from types import SimpleNamespace

import openpyxl
import pytest

from tests.docs.pages import DOCS, blocks
from tests.docs.reader import Page, Reader
from tests.support.waiting import DEADLINE_S


@pytest.fixture
def download(tmp_path):
    """Yield the address of a server that has a compressed file with the orders 4 to 1999."""
    rows = "".join(f"{number},Di Fox,1.00\n" for number in range(4, 2000))
    (tmp_path / "orders.csv.gz").write_bytes(gzip.compress(f"number,customer,total\n{rows}".encode()))
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.timeout(300)
def test_bad_row_fails_alone_and_a_download_is_loaded(tmp_path, postgres, download):
    page = Page(pools={"warehouse:app": "warehouse.py"})
    with Reader(tmp_path, page, {"https://example.org": download}) as reader:
        reader.env |= postgres.env | {"no_proxy": "127.0.0.1"}
        for block in blocks(DOCS / "import-database.md"):
            reader.read(block)
        reader.finish()
    assert postgres.execute("SELECT number FROM orders ORDER BY 1") == [(n,) for n in range(1, 2000) if n != 2]
    assert postgres.execute("SELECT nextval('orders_number_seq')") == [(4,)]
    [_, failed] = openpyxl.load_workbook(tmp_path / "failed.xlsx").active.values
    assert "CheckViolation" in failed[1]
    assert failed[3:] == ("2", "Bo Chen", "-4.10")


@pytest.mark.timeout(300)
def test_feed_makes_the_table_equal_the_second_file(tmp_path, postgres):
    with Reader(tmp_path, Page(pools={"shop:app": "shop.py"}), {}) as reader:
        reader.env |= postgres.env
        for block in blocks(DOCS / "feeds.md"):
            reader.read(block)
        reader.finish()
    expected = [("oat", "1.20"), ("rye", "1.80"), ("tea", "3.90")]
    assert postgres.execute("SELECT sku, price::text FROM prices ORDER BY 1") == expected


@pytest.fixture
def recipe(postgres, monkeypatch):
    """The globals of the page's module."""
    for name, value in postgres.env.items():
        monkeypatch.setenv(name, value)
    postgres.execute("CREATE TABLE orders (number bigint PRIMARY KEY, customer text, total numeric)")
    [code] = [block.text for block in blocks(DOCS / "import-database.md") if block.title == "warehouse.py"]
    exec(code, names := {"__name__": "warehouse"})
    yield names
    names["connect"]().close()


@pytest.fixture
def load(recipe, tmp_path):
    """Import rows with one attempt each, and return the numbers of completed and dead ones."""

    def load(rows, **options):
        (path := tmp_path / "orders.csv").write_text(f"Number,CUSTOMER,Total\n{rows}")
        with recipe["app"].testing() as jobs:
            imported = recipe["app"].import_file(path, "copy_orders", pack=True, max_attempts=1, **options)
            jobs.run_pending()
            stats = imported.progress()
        return stats.completed, stats.dead

    return load


def test_table_equals_the_one_that_psql_loads(load, postgres, tmp_path):
    assert load('0,Ann,\n1,,0\n2,"a,""b""\nc",NaN\n3,\\N,1e3\n4,NULL, 1.200\n5, é\t,.5\n') == (6, 0)
    query = "SELECT orders::text FROM orders ORDER BY number"
    ours = postgres.execute(query)
    command = ["psql", "-c", "TRUNCATE orders", "-c", r"\copy orders FROM orders.csv CSV HEADER"]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=DEADLINE_S)
    assert ours == postgres.execute(query)


def test_types_read_regional_numbers(load, postgres):
    assert load('0,Ann,"1.234,50"\n1,Bo,\n', types="number:int,total:decimal?") == (2, 0)
    assert postgres.execute("SELECT number, total FROM orders ORDER BY 1") == [(0, 1234.5), (1, None)]


def test_rows_that_a_trigger_or_an_index_refuses_die_alone(load, postgres):
    postgres.execute("""
        CREATE INDEX ON orders (customer);
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'refused'; END $$;
        CREATE TRIGGER refuse BEFORE INSERT ON orders FOR EACH ROW WHEN (NEW.number = 2) EXECUTE FUNCTION refuse()
    """)
    assert load(f"1,Ann,1\n2,Bo,1\n3,{7**5000},1\n4,Cy,1\n5,Di,many\n") == (2, 3)


@pytest.mark.parametrize("moment", ["BEFORE", "AFTER"])
def test_any_error_of_a_trigger_fails_only_its_row(load, postgres, moment):
    postgres.execute(f"""
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ DECLARE n int; BEGIN
            IF NEW.number = 3 THEN SELECT 1 INTO STRICT n WHERE false; END IF;
            IF NEW.number = 5 THEN RAISE 'refused' USING ERRCODE = 'insufficient_privilege'; END IF;
            IF NEW.number = 8 THEN RAISE 'refused' USING ERRCODE = 'configuration_limit_exceeded'; END IF;
            IF NEW.number = 13 THEN EXECUTE 'SELECT 1 / 0 -- COPY orders, line 1'; END IF;
            RETURN NEW;
        END $$;
        CREATE TRIGGER refuse {moment} INSERT ON orders FOR EACH ROW EXECUTE FUNCTION refuse()
    """)
    assert load("".join(f"{n},Ann,1\n" for n in range(20))) == (16, 4)
    loaded = {number for (number,) in postgres.execute("SELECT number FROM orders")}
    assert set(range(20)) - loaded == {3, 5, 8, 13}


def test_row_that_copy_names_takes_few_statements(recipe, load):
    sizes, save = [], recipe["save"]
    recipe["save"] = lambda database, rows: sizes.append(len(rows)) or save(database, rows)
    assert load("".join(f"{n},Ann,{'many' if n == 10 else 1}\n" for n in range(100))) == (99, 1)
    assert sizes == [100, 10, 1, 39, 50]


def test_upsert_accepts_an_identity_key(load, postgres):
    postgres.execute("ALTER TABLE orders ALTER number ADD GENERATED ALWAYS AS IDENTITY")
    assert load("1,Ann,1\n1,Bo,1\n") == (2, 0)
    assert postgres.execute("SELECT number, customer FROM orders") == [(1, "Bo")]


def test_upsert_does_not_round_a_number(recipe, postgres):
    postgres.execute("ALTER TABLE orders ALTER total TYPE int; INSERT INTO orders VALUES (1)")
    # COPY finds the known key before it reads the second row, because the first fills its buffer.
    with pytest.raises(recipe["errors"].InvalidTextRepresentation):
        recipe["save"](recipe["connect"](), [[1, "a" * 70_000, 1], [2, "Bo", 2.5]])


def test_value_that_psycopg_cannot_send_fails_alone(recipe, postgres):
    with recipe["app"].testing() as jobs:
        refs = [recipe["copy_orders"].enqueue(number=n, customer=one, total=1) for n, one in enumerate(("Ann", {}))]
        jobs.run_pending()
        assert refs[1].status() == "dead"
    assert postgres.execute("SELECT customer FROM orders") == [("Ann",)]


def test_missing_column_is_not_bisected(recipe, load, postgres):
    postgres.execute("ALTER TABLE orders DROP customer")
    sizes, save = [], recipe["save"]
    recipe["save"] = lambda database, rows: sizes.append(len(rows)) or save(database, rows)
    assert load("1,Ann,1\n2,Bo,1\n") == (0, 2)
    assert sizes == [2]


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_outage_uses_no_attempt(recipe, load, postgres, postgres_server):
    def alter(change):
        postgres_server.execute(f"ALTER DATABASE {postgres.name} {change}")

    postgres_server.execute("SELECT pg_terminate_backend(%s, 60000)", [recipe["connect"]().info.backend_pid])
    alter("SET default_transaction_read_only = on")
    changes = ["ALLOW_CONNECTIONS false", "ALLOW_CONNECTIONS true", "RESET ALL"]
    recipe["time"] = SimpleNamespace(sleep=lambda seconds: alter(changes.pop(0)))
    assert load("1,Ann,1\n2,Bo,1\n") == (2, 0)
    assert changes == []
