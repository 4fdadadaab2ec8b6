"""Reading a spool's files drops the locks that SQLite holds in that process."""

import os
import shutil
import subprocess
import sys

import pytest

from batchq import App

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs the locks of open file descriptions")

ENQUEUE = "import sys, batchq; batchq.App(sys.argv[1]).enqueue('mail', [sys.argv[2]])"


@pytest.mark.process
def test_producer_that_archives_its_spool_loses_no_job(tmp_path):
    url = f"spool:{tmp_path}/var/spool"
    # The first connection takes the locks, and must hand them over when it closes.
    first, app = App(url), App(url)
    first.enqueue("mail", ["a"])
    app.enqueue("mail", ["b"])
    first.close()
    shutil.make_archive(str(tmp_path / "backup"), "zip", tmp_path / "var")
    for own, other in ("dc", "fe"):
        subprocess.run([sys.executable, "-c", ENQUEUE, url, other], check=True)
        app.enqueue("mail", [own])
    app.close()
    with App(url) as reader:
        assert [job.args[0] for job in reader.jobs()] == list("abcdef")


def test_further_connections_open_no_descriptors_for_the_locks(tmp_path):
    def use_another_app():
        with App(f"spool:{tmp_path}", durability="process") as app:
            app.enqueue("mail")
        return len(os.listdir("/proc/self/fd"))

    with App(f"spool:{tmp_path}", durability="process") as app:
        app.enqueue("mail")
        assert use_another_app() >= use_another_app()
    assert not (tmp_path / "queue.db-wal").exists()
