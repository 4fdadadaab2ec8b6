"""The unique index by which a row finds its record, and the headers that could lead it to another."""

import pytest

from batchq.errors import ConfigError

SOFT = """
    CREATE TABLE t (id serial PRIMARY KEY, sku text, price int, deleted_at date);
    CREATE UNIQUE INDEX live ON t (sku) WHERE deleted_at IS NULL;
    INSERT INTO t (sku, price, deleted_at) VALUES ('tea', 1, '2026-01-01'), ('tea', 2, NULL), ('jam', 3, '2026-01-01')
"""


def test_partial_index_is_a_key_if_where_fulfills_its_condition(shop):
    shop.sql(SOFT)
    assert shop.load(shop.register("t", key="sku", where={"deleted_at": None}), "sku,price\ntea,7\njam,8\n") == {}
    assert shop.sql("SELECT price, deleted_at IS NULL FROM t ORDER BY id") == [(1, 0), (7, 1), (3, 0), (8, 1)]


@pytest.mark.parametrize("where", [None, {"deleted_at": "2026-01-01"}, {"price": 1}])
def test_other_partial_index_is_refused_with_its_condition(shop, where):
    shop.sql(SOFT)
    with pytest.raises(ConfigError, match=r"index live is a key only if .* \(deleted_at IS NULL\)"):
        shop.send(shop.register("t", key="sku", where=where), "sku\ntea\n")


@pytest.mark.parametrize(
    ("schema", "key", "cause"),
    [
        ("CREATE TABLE t (k text)", "", "no primary key.* Create a unique index"),
        ("CREATE TABLE t (k text, a int, b int, UNIQUE (a, b))", "k", r'key= \(k\)\. Pass key="a,b"'),
        ("CREATE TABLE t (k text); CREATE UNIQUE INDEX i ON t (lower(k))", "k", "index i has an expression"),
        ("CREATE TABLE u (k text PRIMARY KEY); CREATE VIEW t AS TABLE u", "k", "is a view.* the table behind it"),
        ("CREATE TABLE t (k text, g text GENERATED ALWAYS AS (k) STORED PRIMARY KEY)", "", "generated column g"),
    ],
)
def test_refusal_of_a_key_names_its_cause(shop, schema, key, cause):
    shop.sql(schema)
    with pytest.raises(ConfigError, match=cause):
        shop.send(shop.register("t", key=key or ()), "k\n1\n")


def test_part_of_a_key_can_be_empty_text(shop):
    shop.sql("CREATE TABLE t (sku text, size text NOT NULL, count int, PRIMARY KEY (sku, size))")
    shop.sql("INSERT INTO t VALUES ('mug', '', 1)")
    assert shop.load("t", "sku,size,count\nmug,,6\n,,8\ncap,,7\n") == {3: "the key (size, sku) is empty"}
    assert shop.sql("TABLE t ORDER BY count") == [("mug", "", 6), ("cap", "", 7)]


def test_header_that_names_a_relation_is_refused_with_its_remedy(shop):
    shop.sql("CREATE TABLE t (k int PRIMARY KEY, warehouse_id int)")
    with pytest.raises(ConfigError, match=r"--rename Warehouse=warehouse_id\. To look up codes, write a handler"):
        shop.load("t", "k,Warehouse\n1,10\n")
    assert shop.load("t", "k,Warehouse\n1,10\n", rename={"Warehouse": "warehouse_id"}) == {}
    assert shop.load("t", "k,Warehouse\n2,North\n", ignore_extra=True) == {}
    assert shop.sql("TABLE t ORDER BY k") == [(1, 10), (2, None)]
    shop.sql("CREATE TABLE w (id int PRIMARY KEY); TRUNCATE t")
    shop.sql("ALTER TABLE t ADD FOREIGN KEY (warehouse_id) REFERENCES w")
    with pytest.raises(ConfigError, match="may hold codes"):
        shop.load("t", "k,Warehouse\n3,North\n", ignore_extra=True)
    assert shop.load("t", "k,Warehouse\n3,North\n", drop=["Warehouse"]) == {}


def test_parents_ids_are_refused_if_the_files_own_ids_are_ignored(shop):
    shop.sql("CREATE TABLE t (id serial PRIMARY KEY, code text UNIQUE, parent_id int REFERENCES t)")
    shop.sql("INSERT INTO t (code) VALUES ('old')")
    with pytest.raises(ConfigError, match="parent_id refers to the file's id"):
        shop.load(shop.register("t", key="code"), "ID,Code,Parent ID\n1,a,\n2,b,1\n", ignore_extra=True)


@pytest.mark.parametrize("owner", [{"group": "acme"}, {"metadata": {"customer": 7}}])
def test_import_with_an_owner_needs_a_value_in_where_or_a_feed(shop, owner):
    shop.sql("CREATE TABLE t (k int PRIMARY KEY, tenant text)")
    for where in (None, {}, {"tenant": None}):
        with pytest.raises(ConfigError, match="cannot tell customers or tenants apart"):
            shop.load(shop.register("t", where=where), "k\n1\n", **owner)
    assert shop.load(shop.register("t", where={"tenant": "acme"}), "k\n2\n", **owner) == {}
    assert shop.load("t", "k\n3\n", name="feed", key="k", **owner) == {}
    assert shop.sql("TABLE t ORDER BY k") == [(2, "acme"), (3, None)]


def test_import_of_ids_names_the_statement_that_moves_their_sequence(shop):
    shop.sql('CREATE TABLE "T" ("No" serial PRIMARY KEY, seats int)')
    with pytest.warns(UserWarning, match="do not advance") as caught:
        shop.app.import_file(shop.write("No,seats\n1,4\n7,5\n"), shop.register('"T"'))
    shop.jobs.run_pending()
    shop.sql(str(caught[0].message).partition("run: ")[2])
    assert shop.value('INSERT INTO "T" (seats) VALUES (9) RETURNING "No"') == 8
