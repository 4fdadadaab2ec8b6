"""The replies to `inspect`, and how commands find a task."""

import platform
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from batchq import App
from batchq.system.identity import new_worker_id
from tests.support.dependencies import require
from tests.support.waiting import DEADLINE_S, until

require("celery")

from celery.contrib.testing.mocks import TaskMessage  # noqa: E402
from celery.worker.request import Request  # noqa: E402

from batchq.celery.inspection import TASKS_KEY, Inspection, describe_task  # noqa: E402

NODE = f"celery@{platform.node()}"


def active(site, task_id):
    return {task["id"]: task for task in site.app.control.inspect().active()[NODE]}.get(task_id)


def test_active_task_has_celerys_fields(live):
    result = live.task("blocked").apply_async(["described"], priority=3)
    [pid] = live.until_noted(result.id)
    task, job = active(live, result.id), live.job(result, "active")
    assert task.keys() == Request(TaskMessage("add"), app=live.app).info().keys()
    assert task["delivery_info"] == {"exchange": "", "routing_key": "celery", "priority": 3, "redelivered": False}
    assert (task["acknowledged"], task["worker_pid"], task["hostname"]) == (True, pid, NODE)
    assert task["time_start"] >= job.enqueued_ms / 1000
    assert live.app.control.inspect().query_task(result.id, "unknown")[NODE][result.id][0] == "active"
    live.app.release("described")
    assert result.get(DEADLINE_S) == "released"


def test_scheduled_task_has_its_eta_and_a_retry_its_own(live):
    eta = datetime.now(UTC) + timedelta(hours=1)
    waiting, retried = live.task("add").apply_async([1], {"y": 2}, eta=eta), live.task("retry_later").delay()
    live.job(retried, "delayed")
    found = {one["request"]["id"]: one for one in live.app.control.inspect().scheduled()[NODE]}
    request = found[waiting.id]["request"]
    assert (found[waiting.id]["eta"], request["args"], request["kwargs"]) == (eta.isoformat(), [1], {"y": 2})
    assert (request["time_start"], request["acknowledged"]) == (None, False)
    assert datetime.fromisoformat(found[retried.id]["eta"]) > eta
    assert live.app.control.inspect().query_task(waiting.id) == {NODE: {waiting.id: ["scheduled", request]}}


def test_stats_have_celerys_fields(live):
    def read():
        stats = live.app.control.inspect().stats()[NODE]
        return stats if "total" in stats["total"] else None

    running = live.task("blocked").delay("reported")
    live.until_noted(running.id)
    noted_at = time.time()
    live.task("total").delay([1]).get(DEADLINE_S)
    stats = until(read, "the pool has reported the task")
    # This report is newer than the start of the running task, and has its time.
    assert live.job(running, "active").since_ms / 1000 <= active(live, running.id)["time_start"] <= noted_at + 0.002
    live.app.release("reported")
    assert stats.keys() == {"total", "pid", "clock", "uptime", "pool", "broker", "prefetch_count", "rusage"}
    assert (stats["total"]["total"], stats["pool"]["max-concurrency"]) == (1, 2)
    assert (stats["broker"]["hostname"], "password" in stats["broker"]) == ("127.0.0.1", False)
    assert stats["rusage"]["maxrss"] > 0
    assert live.app.control.inspect().clock()[NODE]["clock"] > stats["uptime"] >= 0


def test_prefetched_tasks_are_reserved(site, monkeypatch):
    results = [site.task("blocked_late").delay() for _ in range(3)]
    worker = new_worker_id()
    jobs = [replace(site.jobs.get(result.id), worker=worker) for result in results]
    details = {TASKS_KEY: {"blocked_late": describe_task(site.task("blocked_late"))}, "started_ms": {jobs[1].id: 2**41}}
    report = {"host": platform.node(), "concurrency": 1, "at_ms": 0, "workers": [], "details": details}
    monkeypatch.setattr(Inspection, "_pools", [report])
    monkeypatch.setattr(App, "jobs", lambda self, **filters: jobs)
    [running], waiting = site.app.control.inspect().active()[NODE], site.app.control.inspect().reserved()[NODE]
    assert (running["id"], running["time_start"], running["acknowledged"]) == (jobs[1].id, 2**41 / 1000, False)
    assert [(task["id"], task["worker_pid"]) for task in waiting] == [(jobs[0].id, None), (jobs[2].id, None)]


MONITOR = """
from celery import Celery

app = Celery(broker={0.broker_url!r})
app.conf.update(broker_transport={0.broker_transport!r}, broker_transport_options={0.broker_transport_options!r})
inspect = app.control.inspect()
print(inspect.registered(), inspect.registered("name"))
inspect.registered("max_retries")
"""


def test_caller_without_the_tasks_gets_those_of_the_pool(live):
    (live.folder / "monitor.py").write_text(MONITOR.format(live.app.conf))
    output = live.run("monitor", code=1)
    assert "'hourly [rate_limit=1/h]'" in output
    assert "'add [name=add]'" in output
    assert "ConfigError: These attributes are read from the caller's app" in output
    assert "count_up [max_retries=2]" in live.app.control.inspect().registered("max_retries")[NODE]


def test_task_without_a_message_is_listed_and_terminated(live):
    """A periodic task's job has no message either."""
    job = live.jobs.enqueue("blocked", queue="celery")
    live.until_noted(job.id)
    assert active(live, job.id)["name"] == "blocked"
    reply = live.app.control.revoke(job.id, terminate=True, reply=True)
    assert reply == [{NODE: {"ok": f"terminate: {job.id}"}}]
    live.until_gone(job)


def test_terminate_finds_a_task_whose_job_has_another_id(live):
    failed = live.task("fail_until").delay("never")
    live.job(failed, "dead")
    live.task("blocked").apply_async(task_id=failed.id)
    live.until_noted(failed.id)
    failed.revoke(terminate=True)
    until(lambda: active(live, failed.id) is None, "the task has ended")
    assert live.notes(f"signal {failed.id}")[-1] == "task_revoked"


def test_revoke_finds_a_delayed_retry_whose_job_has_another_id(live):
    failed = live.task("fail_until").delay("never")
    live.job(failed, "dead")
    live.task("retry_later").apply_async(task_id=failed.id)
    until(lambda: any(job.id.startswith(failed.id) for job in live.jobs.jobs(state="delayed")), "the retry waits")
    failed.revoke()
    until(lambda: live.notes(f"signal {failed.id}")[-1] == "task_revoked", "the retry is discarded")
