"""No row is lost, repeated or cut if the file or the app changes during an import."""

import os

import pytest

from batchq import App, ImportStopped
from batchq.features.imports.readers import source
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


def test_daily_export_keeps_the_update_of_a_row_that_waits_for_a_retry(spool):
    def export(status):
        spool.write("rows.csv", f"number,status\n1,{status}\n2,open\n")
        return spool.imported(*COMMAND, "--only-changed", "--sequence-column", "number")

    export("open")
    [claim] = take(spool.store, register_worker(spool.store, queue="default"), queue="default")
    acknowledge_one(spool.store, Retried(claim, 3_600_000, 9, an_error()), queue="default")
    summary = export("paid")
    assert (summary["code"], summary["enqueued"]) == (0, 1)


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
