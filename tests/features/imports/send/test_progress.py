"""Progress output during an import, and `--wait`."""

import re
import subprocess

import pytest

from batchq.cli.import_.progress import Lines
from batchq.features.imports.send.run import RowCounts
from tests.features.imports.helpers import APP, ndjson
from tests.support.imports import ImportFolder


@pytest.mark.process
def test_wait_returns_when_the_queue_is_empty_and_fails_if_a_job_died(place: ImportFolder) -> None:
    place.write("tasks.py", APP)
    rows = ndjson(*({"n": n, "paid": True, "price": 1.0, "tags": [], "note": ""} for n in range(600)))
    name = place.write("rows.ndjson", rows)
    pool = subprocess.Popen(
        place.command("start", "-n", "1", "-q", "typed", "-q", "open", "tasks:app"),
        cwd=place.folder,
        env=place.env(),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        done = place.run("import", name, "--job", "load", "-q", "typed", "--wait", "--json")
        assert done.code == 1, done
        last_event = done.lines[-1]
        assert (last_event["event"], last_event["queue"], last_event["completed"], last_event["dead"]) == (
            "settled",
            "typed",
            599,
            1,
        )
        assert last_event["waiting"] == 0
        assert "all jobs in the queue" in done.err
        good = place.run("import", name, "--job", "anything", "-q", "open", "--wait")
        good.ended(0)
        assert "queue open: 600 completed, 0 dead" in good.out
        # A repeated run enqueues nothing, and counts from the start of the original import.
        assert "600 completed" in place.run("import", name, "--job", "anything", "-q", "open", "--wait").ended(0).out
    finally:
        pool.terminate()
        pool.wait()


def test_progress_is_reported_as_text_and_as_json_events(spool, monkeypatch):
    monkeypatch.setattr("batchq.cli.import_.progress.LINE_S", 0)
    args = ("import", spool.write("rows.csv", "n\n" + "1\n" * 500), "--job", "echo", "--dry-run")
    assert re.search(r"^rows.csv: 480 rows, 96%, \d+ rows/s", spool.run(*args).err, re.MULTILINE)
    events = [(event["event"], event["rows"], event.get("total_bytes")) for event in spool.run(*args, "--json").lines]
    assert events == [("progress", 480, 1002), ("progress", 500, 1002), ("summary", 500, None)]


def test_remaining_time_is_estimated_from_bytes_read(capsys: pytest.CaptureFixture[str]) -> None:
    lines = Lines()
    lines.begin("rows.csv", 1000)
    lines._show(RowCounts(enqueued=90, rejected=10), 500, 2.0)
    lines._show(RowCounts(earlier=5), 0, 2.0)
    lines.begin("stdin", None)
    lines._show(RowCounts(enqueued=8), 500, 2.0)
    assert capsys.readouterr().err == (
        "rows.csv: 100 rows, 10 rejected, 50%, 50 rows/s, 2s left\n"
        "rows.csv: 5 rows, 5 by an earlier run, 0%, 2 rows/s\n"
        "stdin: 8 rows, 4 rows/s\n"
    )
