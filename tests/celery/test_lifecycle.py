"""The signals of a pool, and what their receivers can do."""

import pytest

from tests.support.dependencies import require

require("celery")

pytestmark = pytest.mark.process

RECEIVERS = """
import asyncio
import time

from celery import signals

@signals.celeryd_init.connect
def configure(conf, options, **_):
    conf.task_time_limit = 100
    app.note("options", options["queues"])

@signals.worker_init.connect
def describe(sender, **_):
    app.note("pool", [sender.pool_cls, sender.concurrency])

    @app.task(name="late", shared=False)
    def late():
        app.note("ran", "late")

@signals.celeryd_after_setup.connect
def select(instance, **_):
    instance.app.amqp.queues.select_add("this-host")
    instance.app.amqp.queues.deselect(["media:hd"])

@signals.worker_before_create_process.connect
def before_fork(**_):
    app.note("process", "before fork")

@signals.worker_process_init.connect
@signals.worker_process_shutdown.connect
def use_own_loop(signal, **_):
    app.note("process", asyncio.run(asyncio.sleep(0, signal.name)))

@signals.task_unknown.connect
@signals.task_rejected.connect
def refused(signal, message, exc, **_):
    app.note(message.headers["id"], [signal.name, type(exc).__name__])

@signals.heartbeat_sent.connect
def slow_heartbeat(**_):
    app.note("heartbeat")
    while len(app.notes("heartbeat")) == 2:
        time.sleep(0.05)

@signals.worker_shutting_down.connect
def stopping(sig, how, **_):
    app.note("stopping", [sig, how])
    app.release("stopping")

@app.task(name="batched", shared=False, Strategy=staticmethod(lambda task, app, consumer: None))
def batched(requests):
    app.note("ran", "batched")

app.conf.accept_content = ["json"]
"""


def append(site, source):
    with (site.folder / "shop.py").open("a") as file:
        file.write(source)


def test_receivers_shape_a_pool_with_threads(site):
    append(site, RECEIVERS)
    site.app.send_task("late", queue="this-host")
    batched = site.app.send_task("batched", [1])
    deselected, pickled = site.task("routed").delay(), site.task("record").apply_async(serializer="pickle")
    log = site.burst("--threads", "-c", "4", "-q", "celery,media_hd")

    assert (site.notes("options"), site.notes("pool")) == ([["celery", "media:hd"]], [["threads", 4]])
    assert site.notes("process") == ["before fork", "worker_process_init", "worker_process_shutdown"]
    assert (site.notes("ran"), deselected.state) == (["late"], "PENDING")
    assert site.notes(pickled.id) == [["task_rejected", "ContentDisallowed"]]
    assert batched.state == "FAILURE"
    assert "The Strategy of batched is not supported" in site.job(batched, "dead").errors[0]["error"]
    assert "A signal receiver changed task_time_limit" in log


def test_task_hears_of_the_stop_although_a_heartbeat_receiver_hangs(site):
    append(site, RECEIVERS + "import batchq.celery.lifecycle\nbatchq.celery.lifecycle.HEARTBEAT_S = 0\n")
    with site.pool("-n", "1", "--shutdown-timeout", "50s", "--unknown-grace", "0"):
        assert site.until_noted(site.app.send_task("missing").id) == [["task_unknown", "NotRegistered"]]
        result = site.task("blocked").delay("stopping")
        site.until_noted(result.id)
        site.until_noted("heartbeat", 2)
    assert (result.get(60), site.notes("stopping")) == ("released", [["SIGTERM", "Warm"]])
    assert (site.notes("pool"), len(site.notes("heartbeat"))) == ([["prefork", 1]], 2)


def test_pool_that_does_not_preload_names_what_it_cannot_do(site):
    append(site, RECEIVERS)
    site.task("add").delay(1, 2)
    log = site.burst("--no-preload")
    assert "The signal heartbeat_sent is not sent" in log
    assert "the app cannot select its queues" in log


START_WORKER = """
from celery.contrib.testing.worker import start_worker
from shop import app

app.conf.broker_url, url = "memory://", app.conf.broker_url
with start_worker(app, perform_ping_check=False):
    app.note("in memory", app.tasks["add"].delay(1, 2).get(60))
app.conf.broker_url = url
with start_worker(app, perform_ping_check=False):
    pass
"""


def test_start_worker_works_in_memory_and_otherwise_fails_instead_of_hanging(site):
    (site.folder / "script.py").write_text(START_WORKER)
    assert "ConfigError: Celery cannot consume" in site.run("script", code=1)
    assert site.notes("in memory") == [3]
