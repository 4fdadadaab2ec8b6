"""Advice for a new project works when it is followed literally."""

import functools
import subprocess
import sys

import pytest

from batchq import App, Middleware
from batchq.admin.checks.app import app_warnings
from batchq.master.application import describe
from tests.support.commands import environment
from tests.support.dependencies import require


def warnings_of(app):
    """Return the warnings of `check`, which must also be those of `start`."""
    with app:
        warnings = app_warnings(app, None, app.store, [])
        assert [mistake.why for mistake in describe(app).mistakes] == warnings
    return warnings


async def alert(job, error): ...


@pytest.mark.parametrize(
    ("kind", "call"), [("on_dead", "alert(job)"), ("on_worker_start", "alert()"), ("on_worker_stop", "alert()")]
)
def test_hook_that_cannot_be_called_is_reported(kind, call):
    app = App("memory:")
    getattr(app, kind)(alert)
    [warning] = warnings_of(app)
    assert f"The {kind} hook alert will fail" in warning
    assert call in warning


def test_middleware_hook_that_cannot_be_called_is_reported():
    class Timing(Middleware):
        def call(self, invocation): ...

    app = App("memory:")
    app.add_middleware(Timing())
    [warning] = warnings_of(app)
    assert "Timing.call(call_next, invocation)" in warning


def test_hooks_with_supplied_arguments_or_no_signature_are_accepted():
    app = App("memory:")
    app.on_dead(functools.wraps(alert)(lambda job: alert(job, None)))
    app.on_dead(functools.partial(alert, error=None))
    app.on_worker_start(lambda size=4: None)
    app.on_worker_stop(dict)
    assert warnings_of(app) == []


@pytest.mark.parametrize(("written", "meant"), [("secret", "secrets"), ("retries", "max_attempts")])
def test_unknown_option_of_webhooks_leads_to_the_right_one(written, meant):
    require("aiohttp")
    from batchq.webhooks import register

    app = App("memory:")
    value = {"secrets": "whsec_" + "A" * 32, "max_attempts": 3}[meant]
    with pytest.raises(TypeError, match=rf"webhooks.register\(\) .*'{written}'.*{meant}"):
        register(app, **{written: value})
    assert register(app, **{meant: value}).name == "deliver"


def test_django_project_is_led_to_manage_py(run, here):
    require("django")
    handlers = "import django.contrib.contenttypes.models\n@app.job\ndef add_user(): ..."
    (here / "mysite.py").write_text("INSTALLED_APPS = ['django.contrib.contenttypes', 'shop', 'batchq.django']")
    (here / "tasks.py").write_text(f"import batchq\napp = batchq.App()\n{handlers}")
    settings = {"DJANGO_SETTINGS_MODULE": "mysite", "BATCHQ_SPOOL": str(here / "spool")}
    for env in ({}, settings):
        advice = run("check", "tasks:app", env=env).ended(3).err
        assert "`from batchq.django import app`" in advice
        assert "manage.py batchq start" in advice
    (here / "shop").mkdir()
    (here / "shop" / "tasks.py").write_text(f"from batchq.django import app\n{handlers}")
    command = [sys.executable, "-m", "django", "batchq", "start", "-n", "1", "--burst"]
    pool = subprocess.run(command, cwd=here, env=environment(**settings), capture_output=True, text=True, check=True)
    assert "add_user" in pool.stderr


def test_celery_project_hears_of_the_history_and_of_its_own_time_limit(run, here, redis_server, prefix):
    require("celery")
    (here / "tasks.py").write_text(
        f"import celery\napp = celery.Celery(broker={redis_server.url!r})\n"
        "app.conf.broker_transport = 'batchq.celery:Transport'\n@app.task\ndef mail(token): ..."
    )
    env = {"BATCHQ_APP": "tasks:app", "BATCHQ_URL": redis_server.url, "BATCHQ_PREFIX": prefix}
    assert "history keeps the tasks' arguments" in run("check", env=env).ended(0).out
    assert "history keeps" not in run("check", env=env | {"BATCHQ_HISTORY": "full"}).ended(0).out
    assert "task_time_limit" in run("start", "-n", "1", "--burst", "--log-level", "info", env=env).ended(0).err
