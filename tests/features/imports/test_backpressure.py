"""Imports wait for a full queue, and leave the store free between chunks."""

from batchq.job import Completed, NewJob, new_id, pack_row
from tests.support.imports import interrupt, on

ROWS = "n\n" + "".join(f"{n}\n" for n in range(1500))


def complete_chunk(store, queue):
    """Complete up to one chunk of jobs and return their number."""
    store.register(queue, "w1", 600_000)
    claims = store.claim(queue, "w1", 480, 0).claims
    store.acknowledge(queue, "w1", [Completed(claim) for claim in claims])
    return len(claims)


def test_import_stays_below_max_pending(place):
    pending = []
    with (
        on("moved", lambda: pending.append(place.store.stats("default").counts["pending"]), once=False),
        on("full", lambda: complete_chunk(place.store, "default"), once=False),
    ):
        done = place.imported(place.write("rows.csv", ROWS), "--job", "load", "--max-pending", "700")
    assert (done["code"], done["enqueued"], done["chunks"]) == (0, 1500, 4)
    assert pending == [480, 480, 480, 540]
    assert done["err"].count("queue default is full (700 pending)") == 1


def test_waiting_import_resumes_with_another_limit(spool, monkeypatch):
    monkeypatch.setattr("batchq.cli.import_.progress.LINE_S", 0)
    args = (spool.write("rows.csv", ROWS), "--job", "load")
    with on("full", interrupt):
        stopped = spool.run("import", *args, BATCHQ_MAX_PENDING="500")
    assert "480 jobs enqueued" in stopped.ended(130, "rows.csv: 480 rows, waiting for room\n").out
    done = spool.imported(*args)
    assert (done["code"], done["earlier"], done["enqueued"]) == (0, 480, 1020)
    assert [int(job.kwargs["n"]) for job in spool.jobs()] == list(range(1500))


def test_other_jobs_run_between_chunks(place):
    seen = []

    def probe():
        place.store.enqueue("probe", [NewJob(new_id(), pack_row("probe"))])
        seen.append((complete_chunk(place.store, "probe"), place.store.stats("default").totals["enqueued"]))

    with on("moved", probe, once=False):
        place.imported(place.write("rows.csv", ROWS), "--job", "load")
    assert seen == [(1, 480), (1, 960), (1, 1440), (1, 1500)]
