"""A Celery project that the tests import as a producer, and that their pools run."""

import json
import os
import signal
import time
from pathlib import Path

from celery import Celery, signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.utils.log import get_task_logger
from kombu import Exchange, Queue

import batchq


def create(url, prefix, folder, **conf):
    folder = Path(folder)
    app = Celery("shop", broker=url, backend=url, set_as_current=False)
    app.conf.update(
        broker_transport="batchq.celery:Transport",
        broker_transport_options={"global_keyprefix": prefix},
        result_backend_transport_options={"global_keyprefix": prefix},
        accept_content=["json", "pickle"],
        task_queues=[Queue("celery"), Queue("media:hd", Exchange("media", "topic"), "video.#")],
        task_routes={"routed": {"queue": "media:hd"}},
    )
    app.conf.update(conf)

    def task(**options):
        return lambda function: app.task(name=function.__name__, shared=False, **options)(function)

    def note(key, value=None):
        with (folder / "notes.ndjson").open("a") as file:
            file.write(json.dumps([key, value]) + "\n")

    def notes(key):
        path = folder / "notes.ndjson"
        lines = map(json.loads, path.read_text().split("\n")[:-1]) if path.exists() else ()
        return [value for found, value in lines if found == key]

    def hold(name):
        while not (folder / name).exists():
            time.sleep(0.01)

    app.note, app.notes, app.release = note, notes, lambda name: (folder / name).touch()

    @task()
    def add(x, y):
        return x + y

    @task()
    def logs(order):
        get_task_logger(__name__).warning("order %s", order)
        return {"order": order}

    @task()
    def total(values):
        return sum(values)

    @task(bind=True)
    def record(self, value=None, key=None):
        note(key or self.request.id, value)

    @task()
    def describe(*values):
        return repr(values)

    @task(bind=True)
    def request(self, *names):
        return [self.request.get(name) for name in names]

    @task(bind=True)
    def routed(self):
        return batchq.current_job().queue

    @task()
    def errback(request, error, traceback):
        note(request.id, type(error).__name__)

    @task(bind=True)
    def fail_until(self, name):
        if not (folder / name).exists():
            raise KeyError("sku", 7)
        return self.request.retries

    @task(throws=(KeyError,))
    def expected_failure():
        raise KeyError("sold out")

    @task()
    def raise_batchq_retry(in_group=False):
        if in_group:
            raise ExceptionGroup("tasks", [batchq.Retry(after=0)])
        raise batchq.Retry(after=0)

    @task(bind=True, max_retries=2)
    def count_up(self, number, goal, padding="", **options):
        note(self.request.id, [number, self.request.retries])
        if number < goal:
            kwargs = {"padding": padding and padding + "x", **options}
            self.retry((number + 1, goal), kwargs, ValueError(number), countdown=0, **options)
        return number

    @task(bind=True)
    def retry_later(self):
        raise self.retry(countdown=7200)

    @task(bind=True)
    def replaced(self):
        raise self.replace(add.s(20, 22))

    @task(bind=True, acks_late=True)
    def reject(self, requeue):
        if not self.request.delivery_info["redelivered"]:
            raise Reject("not now", requeue=requeue)
        return "redelivered"

    @task(bind=True)
    def progress(self):
        self.update_state(state="PROGRESS", meta={"done": 3})
        raise Ignore

    @task(bind=True)
    def blocked(self, name="never"):
        try:
            note(self.request.id, os.getpid())
            hold(name)
        except SoftTimeLimitExceeded:
            return "soft limit"
        except Exception:  # noqa: BLE001 - a hard limit and a termination must get past this
            return "caught"
        return "released"

    @task(bind=True)
    def deaf(self):
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
        note(self.request.id, "deaf")
        hold("never")

    def crash_once(self, how="kill"):
        note(self.request.id, self.request.delivery_info["redelivered"])
        if how == "exit":
            raise SystemExit(3)
        if how == "always" or len(notes(self.request.id)) == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return "survived"

    for name, options in {
        "crash": {},
        "crash_retry": {"retry_on_worker_lost": True, "default_retry_delay": 0},
        "crash_late": {"acks_late": True},
        "crash_requeue": {"acks_late": True, "reject_on_worker_lost": True},
    }.items():
        app.task(name=name, bind=True, shared=False, **options)(crash_once)
    app.task(name="blocked_late", bind=True, shared=False, acks_late=True)(blocked.run.__func__)

    @task(rate_limit="1/h")
    def hourly():
        return "ran"

    @task(batchq={"unique": lambda customer, **_: customer})
    def sync(customer, reason=""):
        return customer

    return app


def record_signals(app):
    def connect(name):
        def receiver(sender=None, task_id=None, request=None, **_):
            app.note(f"signal {task_id or getattr(request, 'id', 'pool')}", name)

        getattr(signals, name).connect(receiver, weak=False)

    for name in (
        *("celeryd_init", "worker_init", "after_setup_logger", "celeryd_after_setup", "worker_ready"),
        *("worker_process_init", "worker_process_shutdown", "worker_shutting_down", "worker_shutdown"),
        *("task_received", "task_prerun", "task_postrun", "task_failure", "task_retry", "task_revoked"),
    ):
        connect(name)
