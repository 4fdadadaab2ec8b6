"""The signals of a pool, and what their receivers can do."""

import pytest

from tests.support.dependencies import require
from tests.support.waiting import DEADLINE_S

require("celery")

from celery import chord  # noqa: E402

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

ROUTED = """
import batchq
from celery import signals

app.conf.task_routes = {"record": {"queue": "mail"}, "routed": {"queue": "gpu"}}
options = app.conf.broker_transport_options
options["batchq_app"] = batchq.App(app.conf.broker_url, prefix=options["global_keyprefix"] + "bq")

@signals.celeryd_after_setup.connect
def leave_out(**_):
    app.amqp.queues.deselect(["gpu"])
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
    assert (result.get(DEADLINE_S), site.notes("stopping")) == ("released", [["SIGTERM", "Warm"]])
    assert (site.notes("pool"), len(site.notes("heartbeat"))) == ([["prefork", 1]], 2)


def test_pool_that_does_not_preload_names_what_it_cannot_do(site):
    append(site, RECEIVERS)
    site.task("add").delay(1, 2)
    log = site.burst("--no-preload")
    assert "The signal heartbeat_sent is not sent" in log
    assert "the app cannot select its queues" in log


BOOTSTEPS = """
import time
from celery import bootsteps, signals

class Context(bootsteps.Step):
    def __init__(self, parent, **options):
        signals.task_prerun.connect(self.bind)

    def bind(self, **_):
        app.note("steps", "task")

class Liveness(bootsteps.StartStopStep):
    requires = {"celery.worker.components:Timer", Context}

    def start(self, worker):
        app.note("steps", "start")
        worker.timer.call_repeatedly(0.05, app.note, ("alive",), priority=10)

    def stop(self, worker):
        app.note("steps", "stop")

class Broken(bootsteps.StartStopStep):
    def start(self, worker):
        worker.pool.grow()

class Listener(bootsteps.ConsumerStep):
    pass

app.steps["worker"].update([Liveness, Broken])
app.steps["consumer"].add(Listener)

@app.task(name="wait_for_timer", shared=False)
def wait_for_timer():
    while len(app.notes("alive")) < 2:
        time.sleep(0.01)
"""


def test_simple_bootsteps_run_and_the_others_are_named(site):
    append(site, BOOTSTEPS)
    site.app.send_task("wait_for_timer")
    log = site.burst()
    assert site.notes("steps") == ["start", "task", "stop"]
    assert "The bootstep shop.Broken failed" in log
    assert "The bootstep shop.Listener is not supported. It requires celery.worker.consumer" in log


INDEX = """
from celery import signals
from celery.utils.log import current_process_index

@signals.worker_process_init.connect
def choose_device(**_):
    app.note("index", current_process_index(base=0))
"""


def test_replacement_of_a_worker_gets_its_index(site):
    append(site, INDEX)
    for _ in range(4):
        site.task("add").delay(1, 2)
    with site.pool("-n", "2", "--max-jobs", "1"):
        assert set(site.until_noted("index", 6)) == {0, 1}


def test_routed_queue_is_left_to_another_pool_if_celery_would_leave_it(site):
    queues = site.app.amqp.Queues([])
    is_left = queues["mail"].name not in queues.consume_from
    append(site, "app.conf.task_routes = {'record': {'queue': 'mail'}}\n")
    site.task("record").apply_async(["sent", "mails"], queue="mail")
    output = site.burst()
    assert ("not in task_queues: mail." in output) == is_left
    assert ("start the pool with `-q celery,media_hd,mail`." in output) == is_left
    assert site.notes("mails") == ([] if is_left else ["sent"])
    assert "not in task_queues" not in site.burst("-q", "mail")
    assert site.notes("mails") == ["sent"]


def test_newer_defaults_serve_the_routed_queues_that_no_receiver_deselects(site):
    append(site, ROUTED)
    site.task("record").apply_async(["sent", "mails"], queue="mail")
    site.task("record").apply_async(["drawn", "mails"], queue="gpu")
    assert "not in task_queues" not in site.burst()
    assert site.notes("mails") == ["sent"]


@pytest.mark.parametrize("source", [ROUTED, ""], ids=["newer defaults", "older defaults"])
def test_periodic_task_of_another_service_is_left_to_that_service(site, source):
    entry = {"task": "billing.charge", "schedule": 3600, "options": {"queue": "billing"}}
    append(site, f"{source}\napp.conf.beat_schedule = {{'charge': {entry}}}\n")
    result = site.app.send_task("billing.charge", queue="billing")
    assert "not in task_queues: billing" not in site.burst()
    assert [(job.id, job.errors) for job in site.jobs.jobs(queue="billing")] == [(result.id, ())]


@pytest.mark.parametrize("canvas", ["chord", "chain"])
def test_requeued_task_reports_that_its_chord_has_failed(site, canvas):
    member, callback = site.task("fail_until").si("fixed"), site.task("record").si("called", "callback")
    result = member.freeze()
    (chord([member], callback) if canvas == "chord" else member | callback).delay()
    assert "was requeued" not in site.burst()
    site.app.release("fixed")
    site.jobs.requeue(result.id)
    assert ("the chord's callback record may never run" in site.burst()) == (canvas == "chord")
    assert site.notes("callback") == ([] if canvas == "chord" else ["called"])


def test_pool_serves_a_dedicated_queue_that_only_a_route_names(site):
    append(site, "app.conf.task_routes = {'record': {'queue': 'mail'}}\n")
    site.task("record").apply_async(["sent", "mails"], queue="mail")
    assert "dedicated=mail" in site.burst("--dedicated", "mail")
    assert site.notes("mails") == ["sent"]


def test_priority_strategy_empties_the_queues_in_their_order(site):
    append(site, "app.conf.broker_transport_options['queue_order_strategy'] = 'priority'\n")
    append(site, "app.conf.task_queues = [project.Queue(name) for name in ('urgent', 'celery')]\n")
    for queue in ["celery", "urgent"] * 3:
        site.task("record").apply_async([queue, "order"], queue=queue)
    assert "Add urgent queues to `dedicated`" in site.burst()
    assert site.notes("order") == ["urgent"] * 3 + ["celery"] * 3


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
