"""The original file is corrected, and the same command is repeated."""

import tracemalloc

import pytest

from tests.features.imports.helpers import OPTIONS, load, work
from tests.support.imports import interrupt, on

ROWS = "id,zip,qty,state\n1,10115,1,ok\n2,02134,many,ok\n3,10115,3,ok\n4,10117,4,bad\n5,10115,5,ok\n"


@pytest.mark.parametrize("flags", [(), ("--id", "id")])
@pytest.mark.gate
def test_only_the_failed_rows_that_changed_run(place, flags):
    load(place, ROWS, *flags).ended(1)
    assert work(place) == [1, 3, 5]
    load(place, first := ROWS.replace("bad", "ok"), *flags).ended(1, "line 3: column qty")
    assert work(place) == [4]
    for expected in ([2], []):
        load(place, first.replace("many", "2").replace("\n", "\r\n"), *flags).ended(0)
        assert work(place) == expected
    listed = place.run("imports", "--json").json
    assert [listed[key] for key in ("rows", "completed", "rejected", "dead")] == [5, 5, 0, 0]
    load(place, "id,zip,qty,state\n7,1,1,ok\n", *flags).ended(0)
    assert work(place) == [7]


def test_failed_row_can_be_deleted_while_another_is_corrected(spool):
    load(spool, ROWS)
    work(spool)
    load(spool, ROWS.replace("2,02134,many,ok\n", "").replace("bad", "ok")).ended(0)
    assert (work(spool), spool.run("imports", "--json").json["rejected"]) == ([4], 1)


@pytest.mark.parametrize(
    ("old", "new", "types", "rows"),
    [
        ("1,10115", "1,10116", "qty:int", 5),
        ("3,10115,3,ok\n", "", "qty:int", 4),
        ("5,ok\n", "5,ok\n6,1,1,ok\n", "qty:int", 6),
        ("bad", "ok", "qty:float", 5),
    ],
)
def test_rejected_row_does_not_stop_a_later_file(spool, old, new, types, rows):
    load(spool, ROWS)
    work(spool)
    path = spool.write("in.csv", ROWS.replace("many", "2").replace(old, new))
    spool.run("import", path, "--job", "load", "--types", types).ended(0, "counts as new data")
    assert len(spool.jobs()) == rows


def test_cell_that_a_spreadsheet_changed_in_the_original_is_not_imported(spool):
    load(spool, ROWS)
    work(spool)
    load(spool, ROWS.replace("02134,many", "2134,2")).ended(1, "column zip: '02134' came back as '2134'")
    assert work(spool) == []


def test_next_file_is_new_once_the_table_has_been_imported(spool):
    load(spool, ROWS.replace("bad", "ok"), "--failed", "f.csv")
    spool.write("f.csv", (spool.folder / "f.csv").read_bytes().replace(b"many", b"2"))
    spool.run("import", "f.csv", *OPTIONS).ended(0)
    work(spool)
    load(spool, "id,zip,qty,state\n7,1,1,ok\n").ended(0)
    assert work(spool) == [7]


def test_changed_file_without_digests_runs_whole(spool):
    load(spool, ROWS)
    [digests] = spool.folder.rglob("*.rows")
    digests.unlink()
    load(spool, ROWS.replace("many", "2")).ended(0, "1 failed rows", "Every row is enqueued")


@pytest.mark.parametrize("name", ["f.csv", "f.xlsx"])
def test_table_is_replaced_only_if_it_has_no_unsaved_edits(spool, name):
    for _ in range(2):
        load(spool, ROWS, "--failed", name).ended(1, "wrote 1 failed rows")
    table = spool.folder / name
    table.write_bytes(table.read_bytes() + b"\n")
    spool.run("import", name, *OPTIONS, "--failed", name).ended(1, "line 2: column qty")
    assert list(spool.folder.glob("f.*")) == [table]
    table.write_bytes(edited := table.read_bytes() + b"\n\n")
    load(spool, ROWS, "--failed", name).ended(1, "is now named f.edited")
    assert (spool.folder / name.replace(".", ".edited.")).read_bytes() == edited


@pytest.mark.gate
def test_duplicates_of_an_interrupted_run_are_listed(spool):
    text = "id,qty\n1,1\n" + "".join(f"{n},1\n" for n in range(1, 1000))
    with on("moved", interrupt):
        load(spool, text, "--id", "id")
    load(spool, text, "--id", "id", "--failed", "f.csv").ended(0, "wrote 0 failed rows and 1 duplicates")


@pytest.mark.gate
def test_import_of_0_3_0_resumes_without_holding_back_rows(spool, monkeypatch):
    text = "id,qty\n1,x\n" + "".join(f"{n},1\n" for n in range(2, 602))
    flags = ("--sequence", "all", "--halt-on-dead")
    with monkeypatch.context() as patch, on("sending", interrupt):
        patch.setattr("batchq.features.imports.open.opener.READER", 3)
        patch.setattr("batchq.features.imports.session.ImportSession._holds", lambda *args: None)
        load(spool, text, *flags)
    assert "600 jobs enqueued" in load(spool, text, *flags).out


@pytest.mark.gate
def test_rejected_rows_take_little_memory(spool):
    text = "id,qty\n" + "1,x\n" * 1000
    load(spool, "id,qty\n1,x\n")
    tracemalloc.start()
    try:
        load(spool, text, "--allow-rejects").ended(1)
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("row", ["2,4.37E+17,2", "2,437000000000000000,2"])
def test_rounded_number_in_the_original_is_not_imported(spool, row):
    flags = ("--job", "load", "--types", "n:decimal,qty:int")
    for last in ("2,437000000000000123,many", row):
        done = spool.run("import", spool.write("in.csv", f"id,n,qty\n1,1.5,1\n{last}\n"), *flags)
    done.ended(1, "column n:")
    assert work(spool) == [1]


def test_host_without_the_state_file_warns_about_failed_rows(place):
    load(place, ROWS)
    assert "failed rows" not in load(place, ROWS, "--state-dir", "second").err
    load(place, ROWS.replace("many", "2"), "--state-dir", "third").ended(0, "warning", "has 1 failed rows", "--failed")
