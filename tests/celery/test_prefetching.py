"""Tasks without acks_late are prefetched, and a success that nothing acts on is saved with the next start."""

import itertools
from urllib.parse import urlsplit

import pytest

from batchq.job import Lost, pack_error
from batchq.system.identity import new_worker_id
from tests.support.dependencies import require
from tests.support.operations import promote_all
from tests.support.proxy import Proxy
from tests.support.snippets import override
from tests.support.waiting import until

require("celery")

from kombu import serialization  # noqa: E402

from tests.support.celery_faults import is_drained  # noqa: E402

pytestmark = pytest.mark.process

OLD_WORKER = "host.boot.7.abcdefgh"
#: No receivers, and every task counts as short on a busy machine too.
SOURCE = """
import os
from celery import signals
from kombu import serialization

signals.task_postrun.receivers.clear()
app.conf.task_ignore_result = True
app.conf.accept_content = ["json", "fatal"]
serialization.register("fatal", str, lambda body: os.kill(os.getpid(), 9), "application/x-fatal")

@app.task(name="quiet", shared=False)
def quiet(number):
    app.note("ran", number)
    app.note("pids", os.getpid())

@app.task(name="fatal_late", shared=False, acks_late=True)
def fatal_late(is_fatal):
    if is_fatal:
        os.kill(os.getpid(), 9)
""" + "".join(
    [
        override("batchq.worker.prefetch", TARGET_MS=1e6, SHORT_MS=1e5, SUSTAINED_SHORT_MS=1e5, CREDIT=1.0),
        override("batchq.worker.sync", OVERRUN_MS=1e6),
    ]
)


def prepare(site, source=""):
    with (site.folder / "shop.py").open("a") as file:
        file.write(SOURCE + source)


def send(site, numbers):
    return [site.app.send_task("quiet", [number], ignore_result=True) for number in numbers]


COUNT_CALLS = """
from batchq.stores.redis.store import RedisStore

def count(name):
    method = getattr(RedisStore, name)
    setattr(RedisStore, name, lambda *args, **kwargs: app.note(name) or method(*args, **kwargs))

count("_checkpoint_call")
count("exchange")
"""


def test_task_takes_one_store_call(site):
    prepare(site, COUNT_CALLS)
    send(site, range(200))
    site.burst("-q", "celery")
    assert site.notes("ran") == list(range(200))
    assert len(site.notes("_checkpoint_call")) == 200
    assert len(site.notes("exchange")) < 200


def test_lost_replies_neither_repeat_nor_fail_a_task(site):
    prepare(site)
    send(site, range(100))
    saves = itertools.count(1)
    with Proxy(urlsplit(site.app.conf.broker_url).port) as proxy:
        proxy.cut = lambda reply: reply == b"$2\r\nok\r\n" and next(saves) % 10 == 0
        site.env["BATCHQ_URL"] = proxy.url
        site.burst("-q", "celery")
    assert next(saves) > 110
    assert sorted(site.notes("ran")) == list(range(100))
    assert site.jobs.store.stats("celery").totals["completed"] == 100


@pytest.mark.parametrize("how", ["decoding", "acks_late"])
def test_crash_of_the_next_task_leaves_a_success_standing(site, how):
    serialization.register("fatal", str, None, "application/x-fatal")
    prepare(site)
    send(site, range(20))
    if how == "decoding":
        fatal = site.app.send_task("quiet", [0], serializer="fatal")
    else:
        # The second one is short as far as the worker knows, so it follows the other tasks without a store call.
        site.app.send_task("fatal_late", [False])
        send(site, range(20, 60))
        fatal = site.app.send_task("fatal_late", [True])
    count = 20 if how == "decoding" else 60
    send(site, range(count, count + 5))
    serialization.unregister("fatal")
    with site.pool("-n", "1", "--max-crashes", "1"):
        until(lambda: is_drained(site), "the queue is drained")
    assert sorted(site.notes("ran")) == list(range(count + 5))
    assert [job.id for job in site.jobs.jobs(state="dead")] == [fatal.id]


def test_lost_task_runs_if_its_worker_would_have_saved_its_start(site):
    prepare(site)
    store, new = site.jobs.store, new_worker_id
    for number, workers in enumerate([[new()], [OLD_WORKER], [OLD_WORKER + ".abcdefgh", new()]]):
        site.app.send_task("quiet", [number], queue=f"q{number}")
        for worker in workers:
            store.register(f"q{number}", worker, 60_000)
            [claim] = store.claim(f"q{number}", worker, 1, 0).claims
            error = pack_error(
                "WorkerLost", "lease expired", attempt=1, at_ms=store.now_ms(), delay_ms=0, worker=worker
            )
            store.acknowledge(f"q{number}", worker, [Lost(claim, 0, 9, error)])
            promote_all(store, f"q{number}")
    site.burst("-q", "q0,q1,q2")
    assert (site.notes("ran"), len(list(site.jobs.jobs(state="dead")))) == ([0], 2)


def test_prefetching_does_not_exceed_the_tasks_per_child(site):
    prepare(site, "app.conf.worker_max_tasks_per_child = 10\n")
    send(site, range(30))
    site.burst()
    pids = site.notes("pids")
    assert (len(pids), max(map(pids.count, pids)) <= 10) == (30, True)


REVOKING = """
count("enqueued_total")

@app.task(name="revoking", shared=False)
def revoking(task_id):
    app.control.revoke(task_id)
"""


def test_check_for_revocations_shares_the_call_that_saves_a_start(site):
    prepare(site, COUNT_CALLS + REVOKING + override("batchq.celery.revocations", REFRESH_S=0))
    send(site, range(40))
    site.app.send_task("revoking", ["unwanted"], ignore_result=True)
    site.app.send_task("quiet", [40], task_id="unwanted", ignore_result=True)
    site.burst("-q", "celery")
    assert site.notes("ran") == list(range(40))
    assert len(site.notes("enqueued_total")) < 20
