"""What the dashboard says about a table's import."""

import re

import pytest

from batchq import ImportRefused
from tests.support.dashboard import connect


def test_outage_of_the_database_is_a_problem_while_rows_wait(shop, postgres_server):
    shop.sql("CREATE TABLE prices (sku text PRIMARY KEY)")
    imported = shop.send(shop.register("prices"), "sku\ntea\n")
    pages = "/", "/imports", f"/imports?id={imported.id}"
    with connect(shop.app) as client:
        postgres_server.execute(f"ALTER DATABASE {shop.database.name} ALLOW_CONNECTIONS false")
        shop.jobs.run_pending()
        during = list(map(client.text, pages))
        postgres_server.execute(f"ALTER DATABASE {shop.database.name} ALLOW_CONNECTIONS true")
        assert all("not currently accepting connections" in text for text in during)
        assert not any("accepting connections" in client.text(page) for page in pages)


def test_database_is_not_asked_about_rows_that_no_worker_has_postponed(shop, postgres_server):
    """The dashboard's host may have no access to it."""
    shop.sql("CREATE TABLE prices (sku text PRIMARY KEY)")
    imported = shop.send(shop.register("prices"), "sku\ntea\n")
    with connect(shop.app) as client:
        postgres_server.execute(f"ALTER DATABASE {shop.database.name} ALLOW_CONNECTIONS false")
        texts = list(map(client.text, ("/", "/imports", f"/imports?id={imported.id}")))
        postgres_server.execute(f"ALTER DATABASE {shop.database.name} ALLOW_CONNECTIONS true")
    assert not any("accepting connections" in text for text in texts)


def test_only_the_cell_of_the_column_that_a_reason_starts_with_is_marked(shop):
    shop.sql("CREATE TABLE orders (number int PRIMARY KEY, total numeric(8,2))")
    imported = shop.send(shop.register("orders"), "Number,total\n7,5.001\n8,1.25\n")
    shop.jobs.run_pending()
    with connect(shop.app) as client:
        assert re.findall(r"<mark.*?<code>(.*?)<", client.html(f"/imports?id={imported.id}")) == ["5.001"]


def test_unknown_column_is_refused_with_the_tables_columns(shop):
    shop.sql("CREATE TABLE buildings (code text PRIMARY KEY, floors int)")
    feed = shop.app.feed("buildings", shop.register("buildings"))
    with pytest.raises(ImportRefused):
        feed.run(shop.write("code,storeys\nmill,2\n"))
    with connect(shop.app) as client:
        text = client.text(f"/feeds?id={feed.status().id}")
    assert "Unknown columns: storeys. Missing columns: none. The table's columns: code, floors." in text
    assert "keyword argument" not in text


def test_reasons_have_the_column_of_an_overflow_and_the_hint_of_a_trigger(shop):
    shop.sql("""CREATE TABLE orders (number int PRIMARY KEY, total numeric(8,2));
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS
            $$BEGIN IF NEW.number = 13 THEN RAISE 'unlucky' USING HINT = 'Use 14.'; END IF; RETURN NEW; END$$;
        CREATE TRIGGER refuse BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION refuse()""")
    reasons = shop.load("orders", "number,total\n1,9999999.00\n2,999999.99\n13,0\n")
    assert reasons == {2: "column total: 9999999.00 is too large for numeric(8,2)", 4: "RowRefused: unlucky. Use 14."}
