"""Celery tasks that end in a chosen way, and whose worker is killed at a chosen moment."""

import os
import signal
import time

import redis
from celery import current_task, signals

import batchq

#: Adds these tasks to a site's module.
SOURCE = """
from tests.support import celery_faults
celery_faults.add_tasks(app)
"""

#: The signals at which a worker can be killed, after the task itself has ended.
MOMENTS = ("before_task_publish", "after_task_publish", "task_retry", "task_postrun")


def add_tasks(app):
    # Celery 5.7 derives from these how long a dead worker keeps a chord locked.
    app.conf.update(task_publish_retry=False, broker_connection_timeout=1)

    def is_first(key):
        app.note(key)
        return len(app.notes(key)) == 1

    def wait_for(key):
        while not app.notes(key):
            time.sleep(0.01)

    def note_run(name, value=None):
        job = batchq.current_job()
        app.note(name, {"job": [job.id, job.enqueued_ms], "pid": os.getpid(), "value": value})

    def step(self, *received, name, end="return", hold=None, seconds=0, kill_at=None, pause_at=None):
        note_run(name, list(received))
        if hold:
            wait_for(hold)
        time.sleep(seconds)
        if kill_at == "task" and is_first(f"killed {name}"):
            os.kill(os.getpid(), signal.SIGKILL)
        if end == "raise":
            raise KeyError(name)
        if end in ("retry", "retry elsewhere") and not self.request.retries:
            raise self.retry(countdown=0, priority=3 if end == "retry elsewhere" else None)
        if end == "replace":
            raise self.replace(self.si(name=f"{name} replacement") | self.s(name=f"{name} last"))
        if end == "stop chain":
            self.request.chain = None
        # Like most results, this differs between two runs.
        return [name, time.time()]

    late = {"acks_late": True, "reject_on_worker_lost": True}
    app.task(name="step", bind=True, shared=False)(step)
    app.task(name="late_step", bind=True, shared=False, **late)(step)

    @app.task(name="undo", bind=True, shared=False, **late)
    def undo(self, task_id, name):
        note_run(name)

    def on_success(*_):
        raise RuntimeError("a broken hook")

    app.task(name="step_with_broken_hook", bind=True, shared=False, on_success=on_success)(step)

    def kill_at(moment):
        def receiver(**_):
            kwargs = current_task.request.kwargs if current_task else {}
            if kwargs.get("kill_at") == moment and is_first(f"killed {kwargs['name']}"):
                os.kill(os.getpid(), signal.SIGKILL)
            if kwargs.get("pause_at") == moment and is_first(f"paused {kwargs['name']}"):
                wait_for(f"resume {kwargs['name']}")

        getattr(signals, moment).connect(receiver, weak=False)

    for moment in MOMENTS:
        kill_at(moment)

    store_result = type(app.backend).store_result

    def store_unless_down(self, task_id, *args, **kwargs):
        if task_id.startswith("outage"):
            app.note(f"stores {task_id}")
            if len(app.notes(f"stores {task_id}")) <= 2:
                raise redis.ConnectionError("the backend is down")
        return store_result(self, task_id, *args, **kwargs)

    type(app.backend).store_result = store_unless_down


def step(site, name, task="step", **kwargs):
    return site.app.signature(task, kwargs={"name": name, **kwargs})


def undo(site, name):
    return site.app.signature("undo", kwargs={"name": name})


def is_drained(site):
    counts = site.jobs.store.stats("celery").counts
    return counts["pending"] + counts["delayed"] + counts["active"] == 0
