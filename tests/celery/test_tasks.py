"""Tasks on a running pool: results, failures, retries, limits and remote control."""

import socket
from datetime import UTC, datetime
from decimal import Decimal

import pytest

from batchq import ConfigError
from tests.support.dependencies import require
from tests.support.waiting import DEADLINE_S, until

require("celery")

from celery import Task, chord, exceptions  # noqa: E402

NODE = f"celery@{socket.gethostname()}"


def failure(result):
    return result.get(DEADLINE_S, propagate=False)


def test_chains_chords_and_replaced_tasks_return_their_results(live):
    add, total = live.task("add"), live.task("total")
    assert (add.s(1, 2) | chord([add.s(10), add.s(20)], total.s()) | add.s(1)).delay().get(DEADLINE_S) == 37
    assert live.task("replaced").delay().get(DEADLINE_S) == 42


@pytest.mark.parametrize(
    ("value", "options"),
    [
        (datetime(2030, 1, 2, tzinfo=UTC), {}),
        (Decimal("1.10"), {}),
        (2**80, {}),
        (float("inf"), {}),
        ("\ud800", {}),
        ({1, 2}, {"serializer": "pickle"}),
        ("text", {"compression": "zlib"}),
        ("x" * 2_000_000, {}),
    ],
    ids=["datetime", "decimal", "big", "inf", "surrogate", "pickle", "zlib", "large"],
)
def test_arguments_arrive_unchanged(live, value, options):
    received = live.task("describe").apply_async([value], **options).get(DEADLINE_S)
    assert received.replace("zoneinfo.ZoneInfo(key='UTC')", "datetime.timezone.utc") == repr((value,))


def test_request_has_the_headers_hostname_and_id(live):
    result = live.task("request").apply_async(["headers", "hostname", "id"], headers={"price": Decimal(3)})
    headers, hostname, task_id = result.get(DEADLINE_S)
    assert (headers["price"], hostname, task_id) == (Decimal(3), NODE, result.id)


def test_tasks_follow_routes_and_topic_exchanges(live):
    assert live.task("routed").delay().get(DEADLINE_S) == "media_hd"
    by_topic = live.task("request").apply_async(["delivery_info"], exchange="media", routing_key="video.cut")
    assert by_topic.get(DEADLINE_S)[0]["routing_key"] == "video.cut"


def test_failed_task_is_dead_and_can_be_requeued(live):
    result = live.task("fail_until").apply_async(["fixed"], link_error=live.task("errback").s())
    error = failure(result)
    assert (type(error), error.args) == (KeyError, ("sku", 7))
    job = live.job(result, "dead")
    assert (job.job, job.args, job.attempt, job.errors[0]["kind"]) == ("fail_until", ["fixed"], 1, "KeyError")
    assert 'raise KeyError("sku", 7)' in job.errors[0]["trace"]
    assert live.notes(result.id) == ["KeyError"]
    assert live.notes(f"signal {result.id}") == ["task_received", "task_prerun", "task_failure", "task_postrun"]

    live.app.release("fixed")
    live.jobs.requeue(result.id)
    live.until_gone(result)
    assert live.app.AsyncResult(result.id).state == "SUCCESS"


def test_expected_and_ignored_outcomes_are_not_dead(live):
    expected, ignored = live.task("expected_failure").delay(), live.task("progress").delay()
    live.until_gone(expected)
    live.until_gone(ignored)
    assert (expected.state, ignored.state, ignored.info) == ("FAILURE", "PROGRESS", {"done": 3})


@pytest.mark.parametrize("in_group", [False, True])
def test_batchq_exception_does_not_repeat_a_failed_task(live, in_group):
    assert live.job(live.task("raise_batchq_retry").delay(in_group), "dead").attempt == 1


def test_retries_are_attempts_of_one_job(live):
    result = live.task("count_up").delay(0, 9)
    job = live.job(result, "dead")
    assert [(error["attempt"], error["kind"]) for error in job.errors] == [
        (3, "ValueError"),
        (2, "Retry"),
        (1, "Retry"),
    ]
    assert live.notes(result.id) == [[0, 0], [1, 1], [2, 2]]

    live.jobs.requeue(result.id)
    assert live.until_noted(result.id, 6)[3:] == [[0, 0], [1, 1], [2, 2]]


@pytest.mark.parametrize("kwargs", [{"padding": "x" * 20_000}, {"queue": "media:hd"}, {"throw": False}], ids=list)
def test_retry_in_a_new_job_keeps_its_retry_count(live, kwargs):
    result = live.task("count_up").delay(0, 2, **kwargs)
    assert live.until_noted(result.id, 3) == [[0, 0], [1, 1], [2, 2]]


def test_retry_in_a_new_job_keeps_the_group_and_the_sequence(live):
    options = {"group": "acme", "sequence": "order-7"}
    result = live.task("count_up").apply_async([0, 1], {"queue": "unserved"}, batchq=options)
    [job] = until(lambda: list(live.jobs.jobs(queue="unserved")), "the retry is enqueued")
    assert (job.id.partition(".")[0], job.group, job.sequence) == (result.id, "acme", "order-7")
    live.jobs.cancel(job.id)


def test_long_retry_waits_in_the_store_and_can_be_revoked(live):
    result = live.task("retry_later").delay()
    job = live.job(result, "delayed")
    assert (result.state, round(job.errors[0]["delay_ms"] / 600_000)) == ("RETRY", 12)
    assert result.id in [entry["request"]["id"] for entry in live.app.control.inspect().scheduled()[NODE]]

    result.revoke()
    assert result.state == "REVOKED"
    live.until_gone(result)
    assert live.notes(f"signal {result.id}")[-2:] == ["task_postrun", "task_revoked"]
    assert result.id in live.app.control.inspect().revoked()[NODE]


def test_reject_requeues_or_fails_the_task(live):
    assert live.task("reject").delay(True).get(DEADLINE_S) == "redelivered"
    assert live.job(live.task("reject").delay(False), "dead").errors[0]["kind"] == "Reject"


def test_expired_task_is_revoked(live):
    result = live.task("record").apply_async(countdown=0.2, expires=0.1)
    assert isinstance(failure(result), exceptions.TaskRevokedError)
    assert live.notes(result.id) == []


def test_rate_limit_delays_the_next_task(live):
    assert live.task("hourly").delay().get(DEADLINE_S) == "ran"
    assert live.job(live.task("hourly").delay(), "delayed").attempt == 0


def test_task_survives_its_soft_limit(live):
    result = live.task("blocked").apply_async(soft_time_limit=0.3, time_limit=50)
    assert result.get(DEADLINE_S) == "soft limit"
    live.until_gone(result)


@pytest.mark.parametrize("name", ["blocked", "blocked_late", "deaf"])
def test_hard_limit_fails_the_task_once(live, name):
    result = live.task(name).apply_async(time_limit=0.5)
    assert isinstance(failure(result), exceptions.TimeLimitExceeded)
    live.job(result, "dead")
    assert len(live.notes(result.id)) == 1


def test_timed_out_task_runs_when_requeued(live):
    result = live.task("blocked").apply_async(["faster"], time_limit=0.5)
    live.job(result, "dead")
    live.app.release("faster")
    live.jobs.requeue(result.id)
    live.until_gone(result)
    assert live.app.AsyncResult(result.id).result == "released"


@pytest.mark.parametrize(("name", "how"), [("crash", "kill"), ("crash_late", "kill"), ("crash", "exit")])
def test_crash_fails_the_task_and_its_chord(live, name, how):
    member = live.task(name).s(how)
    crashed = member.freeze()
    result = chord([live.task("add").s(1, 1), member], live.task("total").s()).delay()
    until(result.ready, "the chord has a result")
    assert result.state == "FAILURE"
    assert isinstance(failure(crashed), exceptions.WorkerLostError)
    assert live.job(crashed, "dead").errors[0]["kind"] == "WorkerLostError"
    assert live.notes(crashed.id) == [False]


def test_crash_repeats_the_task_if_celery_would(live):
    result = live.task("crash_requeue").delay()
    assert result.get(DEADLINE_S) == "survived"
    assert live.notes(result.id) == [False, True]


@pytest.mark.skipif(not hasattr(Task, "retry_on_worker_lost"), reason="needs a newer Celery")
def test_retry_on_worker_lost_retries_a_crashed_task(live):
    assert live.task("crash_retry").delay().get(DEADLINE_S) == "survived"


def test_task_that_always_crashes_fails_at_max_crashes(live):
    result = live.task("crash_requeue").delay("always")
    assert isinstance(failure(result), exceptions.WorkerLostError)
    assert len(live.notes(result.id)) == 3


def test_revoke_leaves_a_running_task_alone(live):
    result = live.task("blocked").delay("finish")
    [pid] = live.until_noted(result.id)
    result.revoke()
    active = {task["id"]: task for task in live.app.control.inspect().active()[NODE]}[result.id]
    assert (active["name"], active["args"], active["worker_pid"]) == ("blocked", ["finish"], pid)
    live.app.release("finish")
    assert result.get(DEADLINE_S) == "released"


def test_task_on_a_worker_that_the_pool_has_not_reported_yet_is_active(live, monkeypatch):
    result = live.task("blocked").delay("unreported")
    [pid] = live.until_noted(result.id)
    reports = [report | {"workers": []} for report in live.jobs.store.masters()]
    monkeypatch.setattr("batchq.celery.inspection.Inspection._pools", reports)
    assert {task["id"]: task["worker_pid"] for task in live.app.control.inspect().active()[NODE]}[result.id] == pid
    live.app.release("unreported")
    assert result.get(DEADLINE_S) == "released"


def test_revoke_with_terminate_stops_a_running_task(live):
    result = live.task("blocked").delay()
    live.until_noted(result.id)
    result.revoke(terminate=True)
    live.until_gone(result)
    assert result.state == "REVOKED"
    assert live.notes(f"signal {result.id}")[-1] == "task_revoked"


def test_task_revoked_before_it_is_sent_does_not_run(live):
    live.task("add").delay(1, 1).get(DEADLINE_S)
    by_id, by_stamp = live.task("record").si(), live.task("record").si()
    by_stamp.stamp(order="o-1")
    results = [by_id.freeze(), by_stamp.freeze()]
    results[0].revoke()
    live.app.control.revoke_by_stamped_headers({"order": "o-1"})
    for signature, result in zip((by_id, by_stamp), results, strict=True):
        signature.delay()
        assert live.until_noted(f"signal {result.id}") == ["task_revoked"]
        assert (result.state, live.notes(result.id)) == ("REVOKED", [])


def test_ping_and_inspect_report_the_pool(live):
    assert live.app.control.ping() == [{NODE: {"ok": "pong"}}]
    assert live.app.control.ping(destination=["celery@elsewhere"]) == []
    assert "add" in live.app.control.inspect().registered()[NODE]
    assert "media:hd" in [queue["name"] for queue in live.app.control.inspect().active_queues()[NODE]]
    assert "pong" in live.run("celery", "-A", "shop", "inspect", "ping", "-d", NODE)


def test_batchq_can_enqueue_a_task(live):
    ref = live.jobs.enqueue("add", [2, 3], queue="celery")
    assert live.app.AsyncResult(ref.id).get(DEADLINE_S) == 5


def last_run(live, result):
    return until(lambda: live.jobs.runs(job_id=result.id), "the run is recorded")[0]


def test_run_has_the_result_and_the_task_loggers_lines(live):
    run = last_run(live, live.task("logs").delay(7))
    assert (run.result, run.details) == ({"order": 7}, {})
    assert [line.rpartition(": ")[2] for line in run.logs] == ["order 7"]


def test_run_of_a_task_that_completes_without_success_has_its_state(live):
    run = last_run(live, live.task("add").apply_async([1, 2], expires=datetime(2020, 1, 1, tzinfo=UTC)))
    assert (run.outcome, run.details) == ("completed", {"state": "REVOKED"})


def test_pickled_arguments_cannot_be_edited(live):
    result = live.task("fail_until").apply_async(["never"], serializer="pickle")
    live.job(result, "dead")
    with pytest.raises(ConfigError, match="JSON"):
        live.jobs.requeue(result.id, args=["other"])
