"""Searching and counting jobs, why they wait, and requeueing with new arguments."""

import re

from batchq.core.batch import NewBatch
from batchq.core.gates import Admission, Gate
from batchq.job import NewJob, Snoozed, pack_error, pack_row


def test_search_and_short_names_do_not_widen_a_purge(run, scene):
    scene.dead("order-4711", job="shop.tasks.send")
    scene.pending("other", customer=4711)
    scene.store.begin("default", NewBatch("b1", "run 4711"))
    found = run("jobs", "--search", "471", "--json").ended(0, "the batch 'run 4711' matches; see `batchq batch b1`")
    assert [job["id"] for job in found.lines] == ["other", "order-4711"]
    assert "order-4711" in run("jobs", "--job", "send").ended(0).out
    assert run("purge", "-s", "dead", "--job", "send").ended(0).out == "purged 0\n"
    run("show", "b1").ended(1, "see `batchq batch b1`")


def test_dead_jobs_can_be_listed_newest_first_across_queues(run, scene):
    for job_id, queue in (("first", "a"), ("second", "b"), ("third", "a")):
        scene.dead(job_id, queue)
        while scene.store.now_ms() <= scene.store.get(queue, job_id).since_ms:
            pass
    assert [job["id"] for job in run("jobs", "--newest", "--json").ended(0).lines] == ["third", "second", "first"]
    run("jobs", "--newest", "--state", "pending").ended(2, "--newest lists dead jobs")


def test_the_largest_share_of_a_backlog_can_be_cancelled(run, scene):
    for number, tenant in enumerate(("acme", "small", "acme")):
        scene.pending(f"j{number}", tenant=tenant)
    rows = [line.split()[::2] for line in run("jobs", "--by", "arg:tenant").ended(0).out.splitlines()]
    assert rows == [["JOBS", "ARG:TENANT"], ["2", "acme"], ["1", "small"]]
    run("cancel", "--arg", "acme").ended(2, "tenant=acme")
    assert run("cancel", "--arg", "tenant=acme").ended(0).out == "cancelled 2\n"


def test_a_job_behind_a_circuit_has_a_reason_and_no_due_time(run, scene):
    worker, claim = scene.active("held")
    scene.store.trip("default", "api", 3_600_000)
    scene.store.admit("default", worker, [Admission(claim, (Gate("api", threshold=1, reset_ms=1000),))])
    assert "Its circuit is open for another" in run("jobs").ended(0).out
    shown = dict(line.split("  ", 1) for line in run("show", "held").ended(0).out.splitlines())
    assert [shown[name].strip() for name in ("limit", "attempts", "next step")] == [
        "api",
        "0",
        "batchq limits -q default",
    ]
    assert not shown.keys() & {"due", "fire", "attempt", "forgiven"}
    shown = run("show", "held", "--json").ended(0).json
    assert (shown["waiting"]["cause"], shown["waiting"]["due_ms"], shown["forgiven"]) == ("circuit", None, 1)
    assert "1 behind limits for" in run("status").ended(0).out


def test_an_unknown_handler_is_a_problem(run, scene):
    worker, claim = scene.active("new", job="missing")
    error = pack_error("UnknownHandler", "missing", attempt=0, at_ms=scene.store.now_ms(), delay_ms=60_000)
    scene.store.acknowledge("default", worker, [Snoozed(claim, 60_000, error)])
    assert "1 waiting for the handler missing, which the workers do not know" in run("doctor").ended(1).out
    assert run("dead", "--retrying", "--json").ended(0).json["kind"] == "UnknownHandler"


def test_requeue_with_new_arguments(run, scene):
    scene.dead("d")
    run("requeue", "--all", "--args", "[]").ended(2, "exactly one ID")
    run("requeue", "d", "--kwargs", "[]").ended(2, "expected an object")
    run("requeue", "d", "--args", "[9007199254740993]", "--kwargs", '{"to": "ada"}').ended(0)
    job = scene.store.get("default", "d")
    assert (job.state, job.args, job.kwargs, len(job.errors)) == ("pending", [9007199254740993], {"to": "ada"}, 1)


def test_deliveries_are_selected_by_endpoint_and_shown_without_credentials(run, scene):
    for name in ("a", "b"):
        scene.store.enqueue("default", [NewJob(name, pack_row("deliver", [f"https://{name}.example/?token=hunter2"]))])
    found = run("jobs", "--endpoint", "https://a.example/?token=hunter2", "--since", "2020-01-01T00:00Z", "--json")
    assert found.ended(0).json["id"] == "a"
    assert "token=***" in run("show", "a").ended(0).out


def test_a_finished_job_is_shown_with_its_attempts_and_log(run, here):
    (here / "shop.py").write_text(
        "import logging\n"
        "from batchq import App, current_job, fixed\n"
        "app = App()\n"
        "@app.job(name='charge', backoff=fixed(0.01))\n"
        "def charge(order):\n"
        "    logging.getLogger('shop').warning('try %d', current_job().attempt)\n"
        "    assert current_job().attempt == 2, 'declined'\n"
    )
    for job_id in ("order-7", "order-70"):
        run("enqueue", "charge", "--args", "[7]", "--id", job_id).ended(0)
    run("start", "shop:app", "--burst", "-n", "1").ended(0)
    out = run("show", "order-7").ended(0).out
    assert re.search(r"state +completed.*attempt 1: retried.*declined.*try 1.*attempt 2: completed.*try 2", out, re.S)
    shown = run("show", "order-7", "--json").ended(0).json
    assert (shown["state"], [one["outcome"] for one in shown["runs"]]) == ("completed", ["retried", "completed"])
    run("show", "order").ended(1, "nor in the history", "batchq runs --search order")
    run("runs", "evt 3").ended(0, "batchq runs --search 'evt 3'")
    run("runs", "--search", "evt-3").ended(0, "batchq jobs --search")
    run("show", "order").ended(1, "nor in the history")


def test_summary_of_dead_jobs_has_no_credentials(run, scene):
    scene.dead("d", error="https://a.example/?token=hunter2 failed")
    assert "token=*** failed" in run("dead").ended(0).out
