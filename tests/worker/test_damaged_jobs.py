"""A damaged job or queue does not stop a worker from running the others."""

import pytest
import redis

from batchq.core.formats.states import State
from batchq.job import NewJob

APP = """
@app.job
def plain(*args): pass

@app.job
async def coroutine(*args): pass

@app.job
def waits():
    note("S")
    while not os.path.exists(os.path.join(os.path.dirname(__file__), "go")):
        time.sleep(0.01)

@app.on_dead
def dead(job): pass
"""
BATCHED = "\n@app.job(batch=10)\ndef batched(jobs): pass\n"
DAMAGE = ['"t":"x"', '"at":[1]', '"max":"3"', '"timeout":-1', '"keep":"x"', '"args":7', '"kwargs":[1]', '"job":[]', "!"]

both_loops = pytest.mark.parametrize("flags", [(), ("-c", "4", "--threads")], ids=["sync", "concurrent"])


@pytest.mark.slow_variants("sync")
@both_loops
def test_damaged_rows_die_and_the_others_run(rig, flags):
    rig.app(APP if flags else APP + BATCHED)
    handlers = ["plain", "coroutine"] if flags else ["plain", "coroutine", "batched"]
    for handler in handlers:
        for n, damage in enumerate(DAMAGE):
            rig.store.enqueue("default", [NewJob(f"{handler}-{n}", f'{{"job":"{handler}",{damage}}}'.encode())])
            rig.enqueue(handler)
    # The largest values that an inbox file may contain are valid.
    row = b'{"job":"plain","max":%d,"timeout":%d,"keep":%d}' % ((2**53,) * 3)
    rig.store.enqueue("default", [NewJob("largest", row)])
    pool = rig.run_burst(*flags)
    count = len(handlers) * len(DAMAGE)
    rig.until_counts(done=count + 1, dead=count)
    assert sum("why=unreadable" in line for line in pool.lines("died")) == count
    assert not pool.lines("worker_died")
    ids = [f"{handler}-{n}" for handler in handlers for n in range(len(DAMAGE))]
    assert rig.store.purge("default", State.DEAD, ids) == count


@pytest.mark.slow_variants("concurrent")
@both_loops
def test_broken_queue_stops_alone_and_resumes(redis_rig, flags):
    rig = redis_rig
    rig.app(APP)
    pool = rig.start("-q", "broken", "-q", "default", *flags)
    job = rig.enqueue("waits", queue="broken")
    worker = rig.until_started(job)

    def errors():
        return [line for line in pool.lines("store_failed") if "worker=" in line]

    key = f"{rig.prefix}:{{broken}}:attempts"
    with redis.Redis.from_url(rig.url) as client:
        client.pipeline().rename(key, f"{key}-saved").set(key, "wrong type").execute()
        (rig.folder / "go").touch()
        rig.until(errors, "the error is logged")
        rig.enqueue_many("plain", [()] * 20)
        rig.until_counts(done=20)
        client.rename(f"{key}-saved", key)
    rig.enqueue("plain", queue="broken")
    rig.until_counts("broken", done=2)
    assert len(rig.ledger.starts(job)) == 1
    assert pool.workers() == [worker]
    assert len(errors()) == len(set(errors()))
    assert all("queue=broken" in line for line in errors())


NEWER_FORMAT = """
from batchq.errors import StoreVersion

@app.job
def upgrade():
    def refuse(*args, **kwargs):
        raise StoreVersion("format 99")

    type(app.store).exchange = refuse
"""


@pytest.mark.slow_variants("concurrent")
@both_loops
def test_worker_exits_on_a_newer_data_format(redis_rig, flags):
    rig = redis_rig
    rig.app(NEWER_FORMAT)
    pool = rig.start(*flags)
    [worker] = pool.workers()
    rig.enqueue("upgrade")
    rig.until(lambda: worker not in pool.workers(), "the worker has exited")
    assert "format 99" in pool.lines("worker_failed")[0]
