"""Unique keys and deadlines with several producers and a running pool."""

import json
import subprocess
import sys

from batchq import App, ResultCode, State

APP = """
@app.job(unique=True, result=True)
def sync(a, b):
    return a + b


@app.job(result=True)
def notify():
    return "sent"


@app.on_dead
def record(job):
    with open("dead.log", "a") as log:
        log.write(f"{job.id} {job.reason}\\n")
"""
RACE = """
import json, multiprocessing
from batchq import App

def produce(n):
    call = App(enqueue_timeout=30).call("sync").options(unique=True)
    kwargs = {"a": 1, "b": 2} if n % 2 else {"b": 2, "a": 1}
    barrier.wait()
    if n < 4:
        ref = call.enqueue(**kwargs)
        return [ref.id], ref.created
    many = call.enqueue_many([kwargs] * 3, ids=True)
    return many.ids, many.created

context = multiprocessing.get_context("fork")
barrier = context.Barrier(8)
with context.Pool(8) as pool:
    print(json.dumps(pool.map(produce, range(8), 1)))
"""


def test_racing_producers_create_one_job_and_the_master_expires_paused_jobs(rig):
    rig.app(APP)
    results = json.loads(subprocess.check_output([sys.executable, "-c", RACE], env=rig.env(), cwd=rig.folder))
    [holder] = {job_id for ids, _ in results for job_id in ids}
    assert sum(created for _, created in results) == rig.stats().totals["enqueued"] == 1

    with App(rig.url, prefix=rig.prefix, fallback=False, enqueue_timeout=30) as app:
        app.pause("default")
        late, timely = (app.enqueue("notify", expires=seconds) for seconds in (0.01, 3600))
        log = rig.folder / "dead.log"
        log.touch()
        rig.start(n=1)
        rig.until(log.read_text, "the on_dead hook")
        assert app.requeue(late.id) is ResultCode.OK
        app.resume("default")
        assert (late.result(60), timely.result(60)) == ("sent", "sent")
    assert rig.job(holder).state is State.COMPLETED
    assert log.read_text() == f"{late.id} expired\n"
