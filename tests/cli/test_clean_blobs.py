"""`batchq clean-blobs`, and what `doctor` says about the blobs folder."""

import os

import pytest

from batchq import App
from batchq.core.formats.blobs import store_key
from tests.support.pools import on_spool


def test_deletes_old_files_that_nothing_refers_to(run, url, tmp_path):
    (folder := tmp_path / "blobs").mkdir()
    app = App(url, blobs=folder)
    cancelled = app.enqueue("work", [bytes(40_000)])
    app.enqueue("work", [bytes(50_000)])
    app.cancel(cancelled.id)
    app.close()
    env = {"BATCHQ_BLOBS": str(folder)}
    run("clean-blobs").refused(2, "No blobs folder")
    assert run("clean-blobs", "--json", env=env).json == {"deleted": 0, "bytes": 0, "other_stores": 0}
    for file in folder.iterdir():
        os.utime(file, (0, 0))
    App(other := f"spool:{tmp_path / 'other'}").store.close()
    run("clean-blobs", "--url", other, env=env).refused(2, "no queues")
    assert run("clean-blobs", env=env).ended(0).out == "deleted 1 file, 40,000 bytes\n"
    assert [file.stat().st_size for file in folder.iterdir()] == [50_000]


def test_keeps_the_files_of_another_store(run, url, tmp_path):
    """A scheduled command can lack a part of the app's settings, and two apps can share a folder."""
    (folder := tmp_path / "blobs").mkdir()
    for store in (url, f"spool:{tmp_path / 'other'}"):
        app = App(store, blobs=folder)
        app.enqueue("work", [bytes(40_000)])
        app.close()
    out = run("clean-blobs", "--older-than", "0s", env={"BATCHQ_BLOBS": str(folder)}).ended(0).out
    assert len(os.listdir(folder)) == 2
    # Running it with that URL would delete the files of jobs that have moved here.
    assert out.endswith("kept 1 file written for another URL or prefix, which jobs may still need\n")


@pytest.mark.parametrize(
    ("url", "prefix", "is_same"),
    [
        ("redis://ops:p@ss@cache:6379/0?client_name=cron", "bq", True),
        ("rediss://cache:6379/0?password=a@b", "bq", True),
        ("redis://cache:6379/0", "shop", False),
        ("redis://cache:6379/1", "bq", False),
        ("redis://cache:6379/0?db=1", "bq", False),
        ("redis://staging:6379/0", "bq", False),
    ],
)
def test_files_belong_to_a_server_database_and_prefix(url, prefix, is_same):
    ours = store_key(App("redis://cache:6379/0").settings)
    assert (store_key(App(url, prefix=prefix).settings) == ours) is is_same


@on_spool
def test_doctor_reports_a_folder_that_a_pool_cannot_reach(rig, run):
    folder = rig.folder / "blobs"
    rig.app("@app.job\ndef work(): ...")
    rig.start(n=1, BATCHQ_BLOBS=str(folder)).wait_ready(1)

    def is_reported():
        return f"cannot use blobs: {folder} is missing" in run("doctor", "--url", rig.url).out

    rig.until(is_reported, "the folder is reported")
    folder.mkdir()
    rig.until(lambda: not is_reported(), "the problem has ended")
