"""Libraries that build on Celery: django-celery-results, django-celery-beat and Sentry."""

import subprocess
import sys

import pytest

from tests.support.dependencies import require
from tests.support.program import Program
from tests.support.servers import die_with_parent
from tests.support.waiting import until

pytestmark = pytest.mark.process

DJANGO = {
    "settings.py": """
SECRET_KEY = "test"
USE_TZ = True
INSTALLED_APPS = ["django_celery_results", "django_celery_beat", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
CELERY_BROKER_TRANSPORT = "batchq.celery:Transport"
CELERY_RESULT_BACKEND = "django-db"
CELERY_RESULT_EXTENDED = True
CELERY_RESULT_EXPIRES = None  # Otherwise beat sends a clean-up task at 04:00.
CELERY_BEAT_SCHEDULE = {"in settings": {"task": "shop.tasks.add", "schedule": 3600, "args": [0, 0]}}
""",
    "shop/__init__.py": "from shop.celery import app",
    "shop/celery.py": """
from celery import Celery

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
""",
    "shop/tasks.py": """
from celery import shared_task

@shared_task
def add(x, y):
    return x + y

@shared_task
def total(values):
    return sum(values)
""",
    "prepare.py": """
import django
django.setup()
from celery import chord
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone
from django_celery_beat.models import ClockedSchedule, PeriodicTask
from shop.tasks import add, total

call_command("migrate", verbosity=0)
clocked = ClockedSchedule.objects.create(clocked_time=timezone.now())
PeriodicTask.objects.create(name="by a user", task=add.name, args="[40, 2]", clocked=clocked, one_off=True)
chord([add.s(1, 2), add.s(3, 4)], total.s()).delay()
with transaction.atomic():
    add.delay_on_commit("a", 1)
""",
    "results.py": """
import django
django.setup()
from django_celery_results.models import TaskResult
from notes import note

for row in TaskResult.objects.all():
    note(row.task_name, row.status, row.result if row.status == "SUCCESS" else None, row.periodic_task_name)
""",
}


def test_django_celery_results_and_beat_work_with_a_pool(tmp_path):
    require("celery", "django_celery_results", "django_celery_beat")
    from batchq import App

    program = Program(tmp_path, DJANGO, DJANGO_SETTINGS_MODULE="settings")
    program.run("prepare.py")
    command = [sys.executable, "-m", "celery", "-A", "shop", "beat", "-S", "django"]
    with App(f"spool:{tmp_path / 'spool'}") as app:
        beat = subprocess.Popen(command, cwd=tmp_path, env=program.env, preexec_fn=die_with_parent)
        try:
            until(lambda: any(job.args == [40, 2] for job in app.jobs()), "beat has sent the task", 90)
        finally:
            beat.kill()
            beat.wait()
    assert "because django-celery-beat is installed" in program.burst(app="shop.celery:app").stderr
    program.run("results.py")
    assert sorted(program.notes(), key=str) == [
        ["shop.tasks.add", "FAILURE", None, None],
        ["shop.tasks.add", "SUCCESS", "3", None],
        ["shop.tasks.add", "SUCCESS", "42", "by a user"],
        ["shop.tasks.add", "SUCCESS", "7", None],
        ["shop.tasks.total", "SUCCESS", "10", None],
    ]


SENTRY = """
import sentry_sdk
from celery import Celery
from notes import note

class Recorder(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            error = event["exception"]["values"][-1]
            note(error["type"], error["mechanism"]["type"], event["tags"], event["contexts"]["trace"]["trace_id"])

sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Recorder)
app = Celery()
app.conf.broker_transport = "batchq.celery:Transport"

@app.task(name="fail", autoretry_for=(OSError,), max_retries=1, default_retry_delay=0)
def fail():
    raise OSError("disk")

if __name__ == "__main__":
    note(fail.delay().id, sentry_sdk.get_traceparent().partition("-")[0])
"""


def test_sentry_gets_one_event_in_the_callers_trace(tmp_path):
    require("celery", "sentry_sdk")
    program = Program(tmp_path, {"tasks.py": SENTRY})
    program.run("tasks.py")
    program.burst()
    (task_id, trace_id), (kind, mechanism, tags, event_trace_id) = program.notes()
    assert (kind, mechanism, tags["celery_task_id"], event_trace_id) == ("OSError", "celery", task_id, trace_id)


MONITORED = """
import sentry_sdk
from celery import Celery
from celery.exceptions import Reject
from notes import note
from sentry_sdk.integrations.celery import CeleryIntegration

from batchq.celery.pool import adapt

class Recorder(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            if item.type == "check_in":
                note(*(item.payload.json[key] for key in ("monitor_slug", "status", "check_in_id")))

integration = CeleryIntegration(monitor_beat_tasks=True)
sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Recorder, integrations=[integration])
app = Celery()
app.conf.broker_transport = "batchq.celery:Transport"
app.conf.beat_schedule = {"each-minute": {"task": "report", "schedule": 60}}

@app.task(name="report", bind=True, acks_late=True)
def report(self):
    if not self.request.delivery_info["redelivered"]:
        raise Reject(requeue=True)

with adapt(app).testing() as harness:
    harness.run_for(120)
"""


def test_sentry_monitors_each_periodic_run_once_although_it_is_redelivered(tmp_path):
    require("celery", "sentry_sdk")
    program = Program(tmp_path, {"tasks.py": MONITORED})
    program.run("tasks.py")
    slugs, statuses, ids = zip(*program.notes(), strict=True)
    assert (set(slugs), statuses) == ({"each-minute"}, ("in_progress", "ok") * 2)
    assert ids[0] == ids[1] != ids[2] == ids[3]
