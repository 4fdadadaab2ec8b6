"""A step's key belongs to the call, however often and by whichever path its job is stored."""

from hashlib import sha256
from uuid import UUID

import pytest

from batchq import current_job
from batchq.core.formats.schedule import ScheduleRecord
from batchq.core.handlers.options import JobOptions
from batchq.core.jobs.envelope import parse_envelope
from batchq.core.util.json import orjson
from batchq.job import NewJob, new_id, pack_row
from batchq.spool.inbox_format import pack_files, parse_file


@pytest.fixture
def work(app):
    return app.job(name="work")(lambda: current_job().step("charge", lambda: current_job().step_key))


@pytest.fixture
def key_of(app, work):
    """Run a job in an empty store, later than the one before, and return its step's key."""
    keys = []

    def run(job):
        with app.testing(inline=False) as harness:
            harness.advance(len(keys))
            app.store.enqueue("default", [job])
            harness.run_pending()
            keys.append(app.store.get("default", job.id).result)
        return keys[-1]

    return run


def build(work, job_id=None):
    return work.options(result=True, job_id=job_id).build_deferred((), {}).jobs[0]


@pytest.mark.parametrize("job_id", [None, "order-42", new_id()], ids=["generated", "given", "given again"])
def test_job_that_is_sent_again_keeps_its_key_and_another_call_has_its_own(work, key_of, job_id):
    job = build(work, job_id)
    [lines] = pack_files([("default", job)], None, 10**15, maybe=False)
    [spooled] = parse_file(b"".join(lines), "file", 0)
    assert key_of(job) == key_of(job) == key_of(spooled.job) != key_of(build(work, job.id))


def test_workflow_step_and_tick_keep_their_keys(work, key_of):
    job = build(work)
    tick = ScheduleRecord(row=job.row.decode(), since_ms=5).run("nightly", b"", 1000, "nightly@1000").job
    for derived in (job._replace(id=f"{job.id}.0"), tick):
        assert key_of(derived) == key_of(derived)


def test_imported_line_with_the_id_of_another_job_has_its_own_key(work, key_of):
    job = build(work)
    _, copy = parse_envelope({"job": "work", "id": job.id, "keep": 1000}, JobOptions(), now_ms=0, max_payload=1000)
    assert key_of(copy) != key_of(job)


@pytest.mark.parametrize("job_id", ["0VexQ07t0A31LPtEOjgrk5", "order-42"])
def test_job_from_an_earlier_release_keeps_the_key_that_it_had(app, work, harness, job_id):
    app.store.enqueue("default", [NewJob(job_id, pack_row("work", keep_ms=1000))])
    harness.run_pending()
    job = app.store.get("default", job_id)
    identity = orjson.dumps(["default", job_id, job.enqueued_ms, "", "step", "charge", 1])
    assert job.result == str(UUID(bytes=sha256(identity).digest()[:16], version=4))
