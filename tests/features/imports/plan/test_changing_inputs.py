"""No row is lost, repeated or cut if the file or the app changes during an import.

A changed app can still skip or repeat rows in these cases:

- The app rejects a row that was enqueued in the last half second before an interruption.
- Rows are over 2 KB, and their groups, sequences or unique keys change in length.
- The import has more rejected rows than the store keeps, ids of another handler, or a rejected JSON row of over 64 KiB.
- Envelopes move to another queue that the import uses, or a packed import's handler accepts other JSON rows.
"""

import os
import zipfile
from contextlib import suppress

import pytest

from batchq import App, ImportStopped, StoreError
from batchq.core.storage.chunks import chunked
from batchq.features.imports.readers import source
from batchq.features.imports.reports import tracker
from batchq.job import Retried
from tests.support.imports import interrupt, on
from tests.support.operations import acknowledge_one, an_error, register_worker, take

pytestmark = pytest.mark.gate
ROWS = "number,text\n" + "".join(f"{number},{'x' * 200}\n" for number in range(4000))
COMMAND = "rows.csv", "--job", "load"


def assert_each_row_has_one_job(spool):
    assert [job.kwargs for job in spool.jobs()] == [{"number": str(n), "text": "x" * 200} for n in range(4000)]


def test_file_that_was_truncated_resumes_once_it_is_whole(spool):
    spool.write("rows.csv", ROWS)
    with on("moved", lambda: os.truncate(spool.folder / "rows.csv", 600_000)):
        assert spool.imported(*COMMAND)["code"] == 1
    spool.write("rows.csv", ROWS)
    assert spool.imported(*COMMAND)["code"] == 0
    assert_each_row_has_one_job(spool)


def test_import_resumes_after_a_read_error(spool, monkeypatch):
    def pread(fd, size, offset, original=os.pread):
        if size == source.BLOCK:
            raise OSError(5, "Input/output error")
        return original(fd, size, offset)

    spool.write("rows.csv", ROWS)
    with monkeypatch.context() as patch, on("moved", lambda: patch.setattr(os, "pread", pread)):
        assert "Import the same file again" in spool.imported(*COMMAND)["err"]
    assert spool.imported(*COMMAND)["code"] == 0
    assert_each_row_has_one_job(spool)


@pytest.mark.parametrize("rows", [600, 2000], ids=["within the sample", "larger"])
def test_growing_file_does_not_run_its_cut_row(spool, rows):
    start = "".join(ROWS.splitlines(keepends=True)[: rows + 1])
    spool.write("rows.csv", start + "last,1")
    with on("moved", lambda: spool.write("rows.csv", start + "last,12")):
        summary = spool.imported(*COMMAND)
    assert (summary["code"], summary["rows"], len(spool.jobs())) == (1, rows, rows)


@pytest.mark.parametrize(("end", "rows"), [("}\n", 601), ("", 600)], ids=["whole", "cut"])
def test_growing_ndjson_file_keeps_its_last_line_if_that_is_whole(spool, end, rows):
    text = '{"n": 1}\n' * 600 + '{"n": 2' + end
    spool.write("rows.ndjson", text)
    with on("moved", lambda: spool.write("rows.ndjson", text + " ")):
        summary = spool.imported("rows.ndjson", "--job", "load")
    assert (summary["end"], summary["rows"], len(spool.jobs())) == ("changed", rows, rows)


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("rows.csv", "\n0,", "\n0,longer"),
        ("rows.csv", "\n3000,x", "\n3000,y"),
        pytest.param("rows.zip", "\n0,", "\n0,longer", marks=pytest.mark.slow),
    ],
    ids=["moved rows", "same size", "zip"],
)
def test_import_stops_before_it_reads_a_file_that_overwrites_its_own(spool, name, old, new):
    def export(text):
        spool.write("rows.csv", text)
        with zipfile.ZipFile(spool.folder / "rows.zip", "w") as archive:
            archive.writestr(zipfile.ZipInfo("rows.csv"), text)

    export(ROWS)
    os.utime(spool.folder / name, (0, 0))
    with on("moved", lambda: export(ROWS.replace(old, new))):
        assert spool.imported(name, "--job", "load")["end"] == "changed"
    export(ROWS)
    assert spool.imported(name, "--job", "load")["code"] == 0
    assert_each_row_has_one_job(spool)


def test_import_stops_if_longer_group_names_move_the_ends_of_its_chunks(spool):
    path = spool.folder / spool.write("rows.csv", "n,text\n" + "".join(f"{n},{'x' * 3000}\n" for n in range(900)))
    names = ["g"]
    with App(spool.url) as app:
        app.job(name="load", group=lambda n, text: names[-1])(lambda n, text: None)
        with on("moved", interrupt), pytest.raises(KeyboardInterrupt):
            app.import_file(path, "load")
        names.append("g" * 50)
        with pytest.raises(ImportStopped, match="other chunks"):
            app.import_file(path, "load")
        names.pop()
        app.import_file(path, "load")
    assert sorted(int(job.kwargs["n"]) for job in spool.jobs()) == list(range(900))


@pytest.mark.filterwarnings("ignore:.*this file was imported before")
@pytest.mark.parametrize("meanwhile", ["crash", "second host"])
def test_row_that_stopped_a_strict_import_runs_once_after_the_app_is_repaired(spool, monkeypatch, meanwhile):
    monkeypatch.setattr(chunked, "__defaults__", (5, 1 << 20))
    monkeypatch.setattr(tracker, "SAVE_S", 3600)
    path = spool.folder / spool.write("rows.csv", "n\n" + "".join(f"{n}\n" for n in range(20)))
    groups = {str(n): "all" for n in range(20) if n != 7}

    def crash_after_a_new_chunk():
        if len(spool.jobs()) > 5:
            raise StoreError("lost")

    with App(spool.url) as app:
        app.job(name="load", group=lambda n: groups[n])(lambda n: None)
        with pytest.raises(ImportStopped):
            app.import_file(path, "load", strict=True)
        groups["7"] = "all"
        hooks = {
            "crash": on("moved", crash_after_a_new_chunk, once=False),
            "second host": on("moved", lambda: app.import_file(path, "load", state_dir=str(spool.folder / "second"))),
        }
        with hooks[meanwhile], suppress(StoreError):
            app.import_file(path, "load")
        assert app.import_file(path, "load").progress().rejected == 0
    assert sorted(int(job.kwargs["n"]) for job in spool.jobs()) == list(range(20))


def test_daily_export_keeps_the_update_of_a_row_that_waits_for_a_retry(spool):
    def export(status):
        spool.write("rows.csv", f"number,status\n1,{status}\n2,open\n")
        return spool.imported(*COMMAND, "--only-changed", "--sequence-column", "number")

    export("open")
    [claim] = take(spool.store, register_worker(spool.store, queue="default"), queue="default")
    acknowledge_one(spool.store, Retried(claim, 3_600_000, 9, an_error()), queue="default")
    summary = export("paid")
    assert (summary["code"], summary["enqueued"]) == (0, 1)


@pytest.mark.filterwarnings("ignore:.*this file was imported before")
def test_repeated_import_without_jobs_names_the_remedy_after_the_app_is_repaired(spool):
    path = spool.folder / spool.write("rows.csv", "shop,amount\nnew,1\n")
    regions = {}
    with App(spool.url) as app:
        app.job(name="load", group=lambda shop, amount: regions[shop])(lambda shop, amount: None)
        app.import_file(path, "load")
        regions["new"] = "north"
        with pytest.warns(UserWarning, match="line 2 is valid now"):
            again = app.import_file(path, "load")
        assert again.summary.counts.rejected == 1
    assert spool.jobs() == []
