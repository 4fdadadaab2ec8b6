"""A call that waits ends with a result or an error after Redis has lost its last writes."""

import asyncio
import pickle

import pytest

import batchq
from batchq import App, BatchGone, Dead, ResultGone, WorkflowFailed, WorkflowGone
from batchq.client import refs
from batchq.client.producer import Producer
from batchq.features.workflows import driver
from batchq.features.workflows.forwarder import forward
from batchq.job import Completed
from batchq.stores.factory import open_drain

#: A wait that polls this often without an end is considered to hang.
MAX_POLLS = 200


class Site:
    """An app on Redis. Whenever a caller pauses between polls, this does the work of a pool."""

    def __init__(self, app, client, prefix):
        self.app, self._client, self._pattern = app, client, f"{prefix}:*"
        self.work = app.job(name="work", result=True)(lambda n: n)
        self.polls = 0

    def save(self):
        self._saved = {key: self._client.dump(key) for key in self._client.scan_iter(self._pattern)}

    def restore(self):
        self._client.delete("", *self._client.scan_iter(self._pattern))
        for key, value in self._saved.items():
            self._client.restore(key, 0, value)

    def serve(self):
        self.polls += 1
        assert self.polls < MAX_POLLS, "The wait does not end."
        store = self.app.store
        store.register("default", "w", 60_000)
        claims = store.claim("default", "w", 2, 0).claims
        store.acknowledge("default", "w", [Completed(claim, b"1", 60_000) for claim in claims])
        list(forward(store, "default"))


@pytest.fixture
def site(redis_server, prefix, tmp_path, monkeypatch):
    with App(redis_server.url, prefix=prefix, spool=str(tmp_path / "spool")) as app:
        site, sleep = Site(app, redis_server.client, prefix), asyncio.sleep
        monkeypatch.setattr(Producer, "sleep", lambda self, seconds: site.serve())
        monkeypatch.setattr(asyncio, "sleep", lambda seconds: site.serve() or sleep(0))
        monkeypatch.setattr(refs, "CHECK_ARRIVAL_S", 0.0)
        yield site


@pytest.mark.parametrize("options", [{}, {"ordered": False, "return_exceptions": True}])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.gate
def test_map_raises_if_jobs_were_lost(site, options, is_async, monkeypatch):
    monkeypatch.setattr("batchq.features.batches.mapping.AHEAD_S", 0)
    seen = []

    def on_result(result):
        seen.append(result)
        {5: site.save, 20: site.restore}.get(len(seen), int)()

    async def consume():
        async for result in site.work.amap(range(40), **options):
            on_result(result)

    with pytest.raises(ResultGone, match="lost"):
        asyncio.run(consume()) if is_async else list(map(on_result, site.work.map(range(40), **options)))
    assert site.app.store.batches("default") == []


def test_map_finishes_if_only_outcomes_were_lost(site):
    results = site.work.map(range(4))
    serve = site.serve
    site.serve = lambda: (site.polls or site.save(), serve())
    first = next(results)
    site.restore()
    assert [first, *results] == [1] * 4


def test_result_raises_if_the_job_was_lost(site):
    site.save()
    ref = site.work.enqueue(1)
    site.restore()
    with pytest.raises(ResultGone):
        ref.result()


def test_result_of_a_spooled_job_waits_only_while_the_spool_has_files(site):
    site.app.configure(max_pending=1)
    site.work.enqueue(0)
    ref = site.work.options(when_full="spool").enqueue(1)
    assert ref.spooled
    serve = site.serve

    def forward_and_lose():
        serve()
        if site.polls == 3:
            site.save()
            assert open_drain(site.app.store, site.app.settings).run().jobs == 1
            site.restore()

    site.serve = forward_and_lose
    with pytest.raises(ResultGone):
        ref.result()
    assert site.polls == 3


def test_batch_wait_raises_if_its_closing_was_lost(site):
    with site.app.batch() as batch:
        site.work.enqueue(1)
        site.save()
        site.work.enqueue(2)
    site.restore()
    with pytest.raises(BatchGone, match="lost"):
        batch.wait()
    batch.close()
    assert batch.wait().completed == 1


@pytest.mark.gate
def test_workflow_continues_from_any_saved_state_or_is_gone(site):
    for saved_at in range(4):
        site.save()
        with site.app.workflow() as flow:
            last = flow.add(site.work, flow.add(site.work, flow.add(site.work, 1)))
        for n in range(1, 4):
            if n == saved_at:
                site.save()
            site.serve()
        site.restore()
        if saved_at:
            assert (last.result(), flow.wait().state) == (1, "completed")
        else:
            with pytest.raises(WorkflowGone):
                flow.wait()
            with pytest.raises(WorkflowGone):
                last.result()


def test_workflow_wait_raises_if_the_end_of_its_submission_was_lost(site, monkeypatch):
    start = driver._start
    monkeypatch.setattr(driver, "_start", lambda graph: (site.save(), start(graph)))
    with site.app.workflow(idempotency_key="key") as flow:
        step = flow.add(site.work, 1)
    site.restore()
    with pytest.raises(WorkflowGone):
        flow.wait()
    with pytest.raises(WorkflowGone):
        step.result()


def test_import_wait_raises_if_the_import_was_lost(site, tmp_path):
    (path := tmp_path / "rows.csv").write_text("n\n1\n2\n3\n")
    site.save()
    lost = site.app.import_file(path, site.work)
    site.restore()
    with pytest.raises(BatchGone):
        lost.wait()


def test_every_public_exception_can_be_pickled(tmp_path):
    app = App("memory:")

    @app.job(result=True)
    def dies(n=0):
        raise Dead("no")

    with app.testing(inline=True):
        with app.workflow() as flow:
            flow.add(dies)
        errors = [batchq.Snooze(2), batchq.Retry(after=2)]
        for wait in (dies.enqueue().result, flow.wait):
            with pytest.raises((batchq.JobDead, WorkflowFailed)) as raised:
                wait()
            errors.append(raised.value)
        (path := tmp_path / "rows.csv").write_text("n\n1\n")
        errors.append(stopped := batchq.ImportStopped("text"))
        stopped.imported = app.import_file(path, dies)
    public = [getattr(batchq, name) for name in batchq.__all__]
    classes = {one for one in public if isinstance(one, type) and issubclass(one, BaseException)}
    for error in errors + [one("text") for one in classes - set(map(type, errors))]:
        error.add_note("note")
        copy = pickle.loads(pickle.dumps(error))
        expected = {name: value for name, value in vars(error).items() if name != "imported"}
        assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), expected)
