"""The defaults under Django."""

import django
import pytest

from tests.support.dependencies import require
from tests.support.program import Program

pytestmark = pytest.mark.process

SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["batchq.django"]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}}}
TASKS = {{"default": {{"BACKEND": "batchq.django.backend.BatchqBackend"}}}}
BATCHQ = {value!r}
"""
TASKS = """
from {api} import task

@task
def mail(name): ...

@task(takes_context=True)
def log_in(context, user, password):
    raise ValueError("refused " + password)
"""
IN_TRANSACTIONS = """
import django
from batchq.django import app
# A declaration must not load the settings.
app.job(name="early")(lambda: None)
assert not django.conf.settings.configured
django.setup()

from django.db import transaction
from django.test import override_settings
from shop import mail

with override_settings(BATCHQ={"MAX_ATTEMPTS": 2}), app.testing():
    with transaction.atomic():
        mail.enqueue("committed")
        with transaction.atomic():
            mail.enqueue("rolled back")
            transaction.set_rollback(True)
        assert list(app.jobs()) == []
    print([job.args for job in app.jobs()])
"""
WITH_PASSWORD = """
import django
django.setup()
from batchq.django import app
from shop import log_in

with app.testing() as jobs:
    log_in.enqueue("ann", "vK7pQ2wZ9x")
    jobs.run_pending()
    print([(run.args, run.error) for run in app.runs()])
"""
EARLY_WEBHOOK = """
import django
from batchq import webhooks
from batchq.django import app
webhooks.register(app)
django.setup()
"""


def site(folder, value):
    tasks = TASKS.format(api="django.tasks" if django.VERSION >= (6,) else "django_tasks")
    files = {"settings.py": SETTINGS.format(value=value), "shop.py": tasks}
    return Program(folder, files, DJANGO_SETTINGS_MODULE="settings")


def test_task_waits_for_the_commit(tmp_path):
    if django.VERSION < (6,):
        require("django_tasks")
    done = site(tmp_path, {}).run("-c", IN_TRANSACTIONS)
    assert (done.stdout, done.stderr) == ("[['committed']]\n", "")


def test_positional_password_of_a_task_is_masked(tmp_path):
    if django.VERSION < (6,):
        require("django_tasks")
    done = site(tmp_path, {}).run("-c", WITH_PASSWORD)
    assert done.stdout == "[(['ann', '***'], 'refused ***')]\n"


def test_defaults_key_is_refused_at_startup(tmp_path):
    error = site(tmp_path, {"DEFAULTS": "0.17"}).run("-c", "import django; django.setup()", code=1).stderr
    assert "ImproperlyConfigured: Invalid BATCHQ setting: " in error
    assert "remove it" in error


def test_webhook_can_be_registered_before_the_settings_are_loaded(tmp_path):
    assert site(tmp_path, {}).run("-c", EARLY_WEBHOOK).stderr == ""
