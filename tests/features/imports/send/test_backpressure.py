"""Imports wait for a full queue, and leave the store free between chunks."""

import pytest

from batchq import App
from batchq.context import CurrentJob
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.job import Completed, NewJob, Retried, new_id, pack_error, pack_row
from batchq.worker.runner import Runner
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


@pytest.mark.gate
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


def claim_all(store):
    worker = new_id()
    store.register("default", worker, 600_000)
    return worker, store.claim("default", worker, 480, 0).claims


def park(store):
    """Make the pending jobs wait for a rate limit."""
    rate = LimiterSpec("api", rate=1, period_ms=3_600_000)
    worker, claims = claim_all(store)
    store.admit("default", worker, [Admission(claim, (rate,)) for claim in claims])


def send(place, name, after_chunk):
    """Import 1,000 rows, or as many as fit before the import has to wait."""
    text = "".join(ROWS.splitlines(True)[:1001])
    with pytest.MonkeyPatch.context() as patch, on("moved", lambda: after_chunk(place.store), once=False):
        patch.setattr("batchq.client.producer.Producer.sleep", lambda *_: interrupt())
        return place.imported(place.write(name, text), "--job", "load", "--max-pending", "400")


@pytest.mark.gate
def test_only_the_imports_own_rows_behind_a_limit_hold_it_back(place, monkeypatch):
    monkeypatch.setattr("batchq.features.imports.send.backpressure.STANDSTILL_S", 0)
    assert send(place, "a.csv", park)["enqueued"] == 480
    resumed = send(place, "a.csv", lambda store: None)
    assert (resumed["earlier"], resumed["enqueued"]) == (480, 0)
    assert send(place, "b.csv", lambda store: complete_chunk(store, "default"))["enqueued"] == 1000

    def retry(store):
        error = pack_error("ValueError", "refused", attempt=1, at_ms=1)
        worker, claims = claim_all(store)
        store.acknowledge("default", worker, [Retried(claim, 3_600_000, 5, error) for claim in claims])

    assert send(place, "c.csv", retry)["enqueued"] == 1000


@pytest.mark.gate
def test_job_does_not_wait_for_ever_for_rows_that_may_need_its_permit(spool, monkeypatch):
    job = CurrentJob("reader", "default", "read", 1, 1, 1, 0, 0)
    monkeypatch.setattr("batchq.features.imports.session.job_here", lambda: job)
    monkeypatch.setattr("batchq.features.imports.send.backpressure.STANDSTILL_S", 0)
    done = send(spool, "a.csv", park)
    assert done["enqueued"] == 1000
    assert done["err"].count("continues beyond --max-pending") == 1


@pytest.mark.gate
def test_the_setting_counts_rows_behind_a_limit(place, monkeypatch):
    monkeypatch.setattr("batchq.client.producer.Producer.sleep", lambda *_: interrupt())
    with on("moved", lambda: park(place.store), once=False):
        done = place.run("import", place.write("rows.csv", ROWS), "--job", "load", BATCHQ_MAX_PENDING="400")
    assert "480 jobs enqueued" in done.ended(130).out


@pytest.mark.gate
def test_job_with_a_timeout_waits_for_rows_behind_a_limit(spool):
    app, imports = App(), []
    app.job(name="read", timeout=60)(lambda: imports.append(send(spool, "a.csv", park)))
    spool.store.enqueue("default", [NewJob(new_id(), pack_row("read"))])
    _, [claim] = claim_all(spool.store)
    runner = Runner(app.registry, app.settings)
    runner.call(runner.preparer.prepare(claim))
    assert imports[0]["enqueued"] == 480
