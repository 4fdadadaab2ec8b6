"""Why jobs wait, and how jobs behind a limit are counted."""

from batchq import Snooze
from batchq.admin.failures import FAILED, group_failures
from batchq.admin.overview import queue_health
from batchq.admin.search import find_named
from batchq.client.scan import Scan
from batchq.client.wait_reasons import explain_waits
from batchq.core.storage.gates import Admission, LimiterSpec
from tests.support.operations import register_worker, take


def serve(app, *queues):
    app.store.publish("master", {"queues": queues}, 86_400_000)


def explain(app, ref):
    [wait] = explain_waits(app.store, [app.get(ref.id)])
    return wait


def test_each_cause_is_explained_and_only_delays_and_retries_have_a_due_time(app, jobs):
    serve(app, "default")
    done, rate = app.limited.enqueue("a"), app.limited.enqueue("a")
    app.open_circuit("limited:b", "default", 46 * 60)
    dead = app.die.options(sequence="halts", halt_on_dead=True).enqueue("no")
    delay = app.echo.options(sequence="later", delay=90).enqueue()
    expected = {
        rate: ("rate", "Waits for a rate limit of 1 per 1h."),
        app.limited.enqueue("b"): ("circuit", "Its circuit is open for another 46m."),
        app.echo.options(sequence="halts").enqueue(): (
            "sequence",
            f"Its sequence is halted by the dead job {dead.id}.",
        ),
        app.echo.options(sequence="later").enqueue(): ("sequence", "Waits for the earlier jobs of its sequence."),
        app.enqueue("missing"): ("unknown_handler", "The workers do not know its handler, so it needs a deployment."),
        app.fail.enqueue("no"): ("retry", "Attempt 2 is due in 1m."),
        delay: ("delay", "Due in 1m30s."),
    }
    jobs.run_pending()
    expected[app.echo.enqueue()] = "ready", "Waits for a worker."
    expected[app.echo.options(queue="idle").enqueue()] = "no_pool", "Waits for a worker, but no pool serves its queue."
    found = [app.get(ref.id) for ref in expected]
    *waits, ended = explain_waits(app.store, [*found, app.get(dead.id)])
    assert ([wait[:2] for wait in waits], ended, app.get(done.id)) == (list(expected.values()), None, None)
    for job, wait in zip(found, waits, strict=True):
        assert wait.due_ms == (job.since_ms if wait.cause in ("retry", "delay") else None)
    assert explain(app, rate).limiter.gate.name == "limited:a"

    app.pause("default")
    assert explain(app, delay)[:4] == (
        "paused",
        "Due in 1m30s, but its queue is paused.",
        "batchq resume default",
        None,
    )
    assert explain(app, rate).text == "Waits for a rate limit of 1 per 1h, and its queue is paused."
    for job, wait in zip(found, waits, strict=True):
        assert wait.can_run_now == (app.store.expedite(job.queue, [job.id]) == ["ok"])


def test_concurrency_limit_is_named_as_the_cause(app, jobs):
    serve(app, "default")
    refs = [app.echo.enqueue() for _ in range(3)]
    worker = register_worker(app.store, queue="default")
    claims = take(app.store, worker, 3, queue="default")
    app.store.admit("default", worker, [Admission(claim, (LimiterSpec("db", limit=1),)) for claim in claims])
    assert explain(app, refs[2])[:2] == ("concurrency", "Waits for a concurrency limit of 1 (2 jobs in line).")


def test_jobs_that_need_a_deployment_count_as_failures_until_deployed(app, jobs):
    serve(app, "default")
    unknown, misfit = app.enqueue("new"), app.enqueue("later", args=[1])
    app.job(name="later")(lambda: None)
    jobs.run_pending()
    groups = group_failures(Scan(app.store, ["default"], FAILED)).groups
    assert {one.job: one.newest.kind for one in groups} == {"new": "UnknownHandler", "later": "TypeError"}
    assert (explain(app, misfit).cause, app.get(unknown.id).attempt) == ("bad_arguments", 0)

    @app.job(name="new")
    def new():
        raise Snooze(3600)

    jobs.advance(10)
    jobs.run_pending()
    assert explain(app, unknown).cause == "delay"


def test_jobs_behind_a_limit_have_their_own_count_and_age(app, jobs, backend):
    app.limited.enqueue_many([("z",)] * 3)
    app.echo.options(delay=7200).enqueue()
    jobs.run_pending()
    backend.advance(120_000)
    app.open_circuit("limited:a", "default", 3000)
    app.limited.enqueue("a")
    for _ in range(2):
        jobs.run_pending()
        backend.advance(180_000)
        app.store.promote("default")
    # A job that a review of the limiters has woken is pending until a worker claims it.
    jobs.run_pending()
    health = queue_health(app.store, "default", [], [], app.store.now_ms())
    stats = health.stats
    assert (stats.limited, stats.oldest_limited_age_ms, stats.lag_ms, health.open_circuits) == (3, 480_000, 480_000, 1)
    app.cancel([job.id for job in app.jobs(job="limited")])
    assert (app.store.stats("default").limited, app.store.stats("default").lag_ms) == (0, 0)


def test_batches_workflows_and_queues_are_found_by_partial_id_or_name(app, jobs):
    with app.workflow("Monthly report") as flow:
        flow.add(app.echo)
    with app.batch("report pages") as batch:
        job = app.echo.enqueue()

    def found(text):
        return [(one.kind, one.id) for one in find_named(app.store, text, ["default"])]

    assert found("REPORT") == [("batch", batch.id), ("workflow", flow.id)]
    assert found(flow.id) == found(flow.id[2:]) == [("workflow", flow.id)]
    assert (found(job.id), found("fault"), found("\0")) == ([("job", job.id)], [("queue", "default")], [])
