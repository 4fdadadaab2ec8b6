"""An enqueue learns which of its ids are taken by jobs that will not do their work."""

from batchq import State
from batchq.job import Completed, NewJob, pack_row
from tests.support.operations import Q, a_job, acknowledge_one, register_worker


def test_enqueue_names_only_the_cancelled_ids(store, clock):
    jobs = [a_job(name)._replace(given=True) for name in ("done", "running", "cancelled", "purged", "waiting")]
    register_worker(store)
    store.enqueue(Q, jobs)
    acknowledge_one(store, Completed(store.claim(Q, "w1", 2, 0).claims[0]))
    store.cancel(Q, ["running", "cancelled"])
    store.purge(Q, State.PENDING, ["purged"])
    results = store.enqueue(Q, jobs)
    assert (results.codes, results.cancelled) == (["known"] * 5, ["running", "cancelled", "purged"])

    clock.advance(86_400_001)
    assert store.enqueue(Q, jobs[2:3]).codes == ["ok"]
    assert not store.enqueue(Q, jobs[2:3]).cancelled


def test_enqueue_names_the_ids_of_other_handlers_for_as_long_as_they_are_taken(store, clock):
    def jobs_of(handler, ids):
        return [NewJob(job_id, pack_row(handler), given=True) for job_id in ids]

    ids = ["done", "cancelled", "waiting"]
    register_worker(store)
    store.enqueue(Q, jobs_of("bill", ids))
    acknowledge_one(store, Completed(store.claim(Q, "w1", 1, 0).claims[0]))
    store.cancel(Q, ["cancelled"])
    clock.advance(86_000_000)
    results = store.enqueue(Q, jobs_of("bill", [*ids, "new"]) + jobs_of("ship", [*ids, "new"]))
    assert results.codes == ["known"] * 3 + ["ok"] + ["known"] * 4
    assert (results.foreign, results.cancelled) == ([(one, "ship") for one in (*ids, "new")], ["cancelled"])

    clock.advance(400_001)
    assert store.enqueue(Q, jobs_of("ship", ids)).foreign == [("waiting", "ship")]
    assert store.enqueue(Q, jobs_of("bill", ids)).foreign == [("done", "bill"), ("cancelled", "bill")]


def test_each_handler_is_recognized_after_its_job_has_ended(store):
    jobs = [NewJob(f"j{n}", pack_row(f"handler{n}"), given=True) for n in range(400)]
    store.enqueue(Q, jobs)
    store.purge(Q, State.PENDING, [job.id for job in jobs])
    assert not store.enqueue(Q, jobs).foreign
