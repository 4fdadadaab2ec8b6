"""An import that does what it was told, but probably not what was meant, says so."""

import io
from contextlib import nullcontext

import pytest
from arro3.core import Array, DataType, Table
from arro3.io import write_parquet

from batchq import ImportRefused
from tests.features.imports.converting import Shop
from tests.features.imports.helpers import load, purge, work


def test_rejects_file_without_its_original_is_imported_with_a_warning(spool):
    spool.write("monday.ndjson", '{"id": 1}\n{"id": \n')
    assert "is a rejects file" not in spool.run("import", "monday.ndjson", "--job", "load").err
    done = spool.run("import", "monday.ndjson.rejects.ndjson", "--job", "load")
    assert (done.code, len(spool.jobs())) == (0, 2)
    assert "warning: monday.ndjson.rejects.ndjson: this is a rejects file" in done.err


@pytest.mark.parametrize(
    ("rows", "is_outdated"), [("1,5,bad\n2,6,ok\n3,1,ok\n", False), ("1,6,ok\n2,6,ok\n3,1,ok\n", True)]
)
def test_export_that_changes_a_dead_row_warns_against_requeueing_it(place, rows, is_outdated):
    load(place, "id,qty,state\n1,5,bad\n2,5,ok\n4,many,ok\n", "--only-changed")
    work(place)
    done = load(place, f"id,qty,state\n{rows}", "--only-changed")
    assert (done.code, work(place)) == (0, [1, 2, 3] if is_outdated else [2, 3])
    assert ("1 dead rows of the last import" in done.err) == is_outdated
    assert ("Requeueing" in done.err) == is_outdated


@pytest.mark.parametrize("removed", [0, 1])
def test_follow_warns_of_cancelled_rows(spool, removed):
    text = "id,qty\n1,5\n2,5\n"
    load(spool, text)
    purge(spool, removed)
    work(spool)
    done = load(spool, text, "--follow")
    assert (done.code, done.err.count("1 rows were cancelled or purged")) == (0, removed)


@pytest.mark.parametrize(
    ("folder", "parameters", "rename", "lost"),
    [
        ("year=2026/country=DE", "sku, year=0, country='US'", {}, "year, country"),
        ("year=2026/country=DE", "sku, country='US'", {}, "country"),
        ("day=2026-01-31", "**row", {}, None),
        ("country=DE", "sku", {}, None),
        ("country=DE", "country", {"sku": "country"}, None),
        ("sku=a", "sku", {}, None),
        ("run=7/export", "sku, run=0", {}, None),
    ],
)
def test_column_in_the_name_of_a_parquet_folder_refuses_the_file(spool, folder, parameters, rename, lost):
    path = spool.folder / folder / "part-0.parquet"
    path.parent.mkdir(parents=True)
    write_parquet(Table.from_pydict({"sku": Array(["a"], DataType.string())}), file := io.BytesIO())
    path.write_bytes(file.getvalue())
    with pytest.raises(ImportRefused, match=f"not read: {lost}") if lost else nullcontext():
        Shop(spool).deploy(parameters).app.import_file(path, "load", rename=rename)
    assert len(spool.jobs()) == (not lost)
