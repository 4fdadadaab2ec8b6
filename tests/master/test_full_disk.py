"""Tests for a pool whose spool is on a full disk."""

from itertools import repeat
from pathlib import Path

import pytest

from batchq import App, StoreFull
from batchq.job import NewJob, pack_row
from batchq.spool import drop
from tests.support.mounts import fill, small
from tests.support.rig import opened
from tests.support.spools import ingest

APP = """
@app.job(backoff=fixed(0.01))
def work(number):
    if number % 10 == 0 and current_job().attempt == 1:
        raise ValueError("x" * 300)
"""


@pytest.mark.process
def test_pool_on_a_full_disk_finishes_stored_jobs_and_reads_the_inbox_once_there_is_space(tmp_path: Path) -> None:
    with small(tmp_path / "disk") as disk, opened(tmp_path, "spool", f"spool:{disk / 's'}", "x") as rig:
        rig.app(APP)
        rig.enqueue_many("work", [(n,) for n in range(300)])
        ingest(rig.store)
        drop(disk / "s", [("default", NewJob("dropped", pack_row("work", [1])))])
        full = fill(disk)
        pool = rig.start(n=2)
        rig.until_counts(done=300, pending=0, delayed=0, active=0)
        rig.until(lambda: pool.lines("inbox_stands"), "the blocked inbox is logged")
        assert "expected at least 16 MiB free" in pool.log()
        full.unlink()
        rig.until_counts(done=301)
        rig.until(lambda: pool.lines("inbox_goes_on"), "the inbox is read again")
        assert len(pool.lines("inbox_stands")) == len(pool.lines("inbox_goes_on")) == 1
        assert not pool.lines("worker_died")
        assert pool.stop() == 0


def fill_with_large_jobs(app):
    with pytest.raises(StoreFull):
        app.call("large").enqueue_many(repeat(("x" * 100_000,)))
    pending = app.store.stats("default").counts["pending"]
    assert pending > 100
    return pending


@pytest.mark.process
def test_large_jobs_that_have_filled_the_disk_run(tmp_path):
    with small(tmp_path / "disk", size_mib=60) as disk, opened(tmp_path, "spool", f"spool:{disk / 's'}", "x") as rig:
        rig.app("@app.job\ndef large(text): ...")
        ingest(rig.store)
        accepted = 0
        with App(url=rig.url) as app:
            # The later rounds reuse the database's free pages.
            for _ in range(3):
                accepted += fill_with_large_jobs(app)
                rig.run_burst()
                assert rig.stats().totals["completed"] == accepted


@pytest.mark.gate
def test_large_jobs_that_have_filled_the_disk_can_be_purged(tmp_path):
    with small(tmp_path / "disk", size_mib=100) as disk, App(spool=disk / "s") as app:
        # This is the default on Debian and Ubuntu.
        app.store._database.query("PRAGMA secure_delete=ON")
        for _ in range(3):
            fill_with_large_jobs(app)
            app.purge(state="pending")
            assert app.store.stats("default").counts["pending"] == 0
