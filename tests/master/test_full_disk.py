"""Tests for a pool whose spool is on a full disk."""

from __future__ import annotations

from pathlib import Path

import pytest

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
