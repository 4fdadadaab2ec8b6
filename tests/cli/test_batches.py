"""`batchq batches`, `batchq batch` and the --batch filter."""

import pytest

from batchq.core.formats.batch import NewBatch
from batchq.core.formats.states import ResultCode
from batchq.core.storage.store import Store
from batchq.job import Buried, Completed, NewJob, pack_error, pack_row
from tests.support.commands import JobFactory, Run


def add_batch(store: Store, batch: str, *ids: str, queue: str = "default") -> None:
    store.begin(queue, NewBatch(batch, f"name of {batch}"))
    store.enqueue(queue, [NewJob(job, pack_row("deliver"), given=True, batch=batch) for job in ids])


def finish_jobs(store: Store, *, dead: int, queue: str = "default") -> None:
    """Finish all pending jobs: the first `dead` of them die, and the others complete."""
    store.register(queue, "w", 60_000)
    claims = store.claim(queue, "w", 100, 0).claims
    error = pack_error("ValueError", "no", attempt=1, at_ms=1)
    outcomes = [Buried(item, "buried", error) if n < dead else Completed(item) for n, item in enumerate(claims)]
    assert set(store.exchange(queue, "w", outcomes, 0, 0).codes) == {ResultCode.OK}


@pytest.fixture
def store(scene: JobFactory) -> Store:
    return scene.store


def test_batches_are_listed_and_filtered_by_queue(run: Run, store: Store) -> None:
    assert "no batch" in run("batches").ended(0).err
    add_batch(store, "b1", "a", "b")
    add_batch(store, "b2", "c", queue="other")
    table = run("batches").ended(0).out.splitlines()
    assert [line.split()[0] for line in table] == ["ID", "b1", "b2"]
    assert "name of b1" in table[1]
    [item] = run("batches", "-q", "other", "--json").ended(0).lines
    assert (item["id"], item["queue"], item["total"], item["pending"], item["closed"]) == ("b2", "other", 1, 1, False)
    assert len(run("batches", "-n", "1").ended(0).out.splitlines()) == 2


def test_batch_is_shown_and_its_jobs_can_be_listed_and_cancelled(run: Run, store: Store) -> None:
    add_batch(store, "b1", "a", "b", "c")
    store.enqueue("default", [NewJob("alone", pack_row("deliver"), given=True)])
    out = run("batch", "b1").ended(0).out
    assert "total      3" in out
    assert "open, began" in out
    assert run("batch", "b1", "--json").ended(0).json["pending"] == 3
    assert [job["id"] for job in run("jobs", "--batch", "b1", "--json").ended(0).lines] == ["a", "b", "c"]
    run("cancel", "--batch", "b1", "--yes").ended(0)
    assert run("batch", "b1", "--json").json["cancelled"] == 3
    assert [job["id"] for job in run("jobs", "--json").ended(0).lines] == ["alone"]


def test_watch_exits_with_1_only_if_a_job_of_the_batch_failed(run: Run, store: Store) -> None:
    add_batch(store, "good", "a")
    finish_jobs(store, dead=0)
    unfinished = run("batch", "good", "--json").ended(0)
    assert unfinished.json["finished"] is False
    assert "if its producer has exited, use --close" in unfinished.err
    done = run("batch", "good", "--close", "--watch").ended(0)
    assert done.err == ""
    assert done.out.startswith("1 of 1: 1 completed, 0 dead, 0 cancelled; finished")
    add_batch(store, "bad", "b", "c")
    finish_jobs(store, dead=1)
    store.close_batch("default", "bad")
    [last] = run("batch", "bad", "--watch", "--json").ended(1).lines
    assert (last["dead"], last["completed"], last["finished"]) == (1, 1, True)


def test_unknown_batch_exits_with_1(run: Run, store: Store) -> None:
    run("batch", "nobody").refused(1, "batch nobody: not in any queue")
