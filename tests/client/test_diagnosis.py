"""Every call that waits for jobs says why, in a warning and in its TimeoutError."""

import asyncio

import pytest

from batchq import App, JobRef, current_job
from batchq.client import diagnosis


def wait_for_result(app, call, folder):
    call.enqueue(1).result(7)


def await_result(app, call, folder):
    asyncio.run(call.enqueue(1).aresult(7))


def wait_for_map(app, call, folder):
    list(call.map([1], timeout=7))


def await_map(app, call, folder):
    async def main():
        await anext(call.amap([1], timeout=7))

    asyncio.run(main())


def wait_for_batch(app, call, folder):
    with app.batch() as batch:
        call.enqueue(1)
    batch.wait(7)


def wait_for_workflow(app, call, folder):
    with app.workflow() as flow:
        flow.add(call, 1)
    flow.wait(7)


def wait_for_later_step(app, call, folder):
    with app.workflow() as flow:
        step = flow.add(call, flow.add(call, 1))
    step.result(7)


def wait_for_import(app, call, folder):
    (folder / "rows.ndjson").write_text("[1]\n")
    app.import_file(folder / "rows.ndjson", call.name).wait(7)


WAITS = [
    wait_for_result,
    await_result,
    wait_for_map,
    await_map,
    wait_for_batch,
    wait_for_workflow,
    wait_for_later_step,
    wait_for_import,
]


@pytest.fixture
def app(tmp_path):
    app = App("memory:", spool=str(tmp_path / "spool"))
    with app.testing():
        yield app


def warnings_of(caplog):
    return [record.getMessage() for record in caplog.records if record.getMessage().startswith("still_waiting")]


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize(
    ("cause", "text"),
    [
        ("paused", "its queue is paused. Next step: `batchq resume default`."),
        ("retry", "Last error: KeyError: 'price'."),
        ("rate", "Waits for a rate limit of 1 per 1h."),
    ],
)
def test_warning_and_timeout_give_the_cause(app, tmp_path, caplog, wait, cause, text):
    @app.job(result=True, backoff=[3600], rate="1/h" if cause == "rate" else None)
    def work(n):
        return {}["price"] if cause == "retry" else n

    if cause == "paused":
        app.pause("default")
    if cause == "rate":
        work.enqueue(0).result()
    with pytest.raises(TimeoutError) as caught:
        wait(app, work, tmp_path)
    [warning] = warnings_of(caplog)
    assert text in str(caught.value)
    assert (f"cause={cause}" in warning, text in warning) == (True, True)


def test_map_of_a_handler_that_the_pool_lacks(app):
    elsewhere = app.job(name="only_here")(lambda n: n)
    elsewhere.name = "missing"
    with pytest.raises(TimeoutError, match=r"3 are unfinished\. Job .* The workers do not know its handler"):
        list(elsewhere.map(range(3), timeout=1))


@pytest.mark.gate
def test_ordered_map_reports_a_retry_while_later_jobs_end(app, caplog):
    @app.job(backoff=[3600], rate="1/s")
    def invert(n):
        return 1 / n

    with pytest.raises(TimeoutError):
        next(invert.map(range(20), timeout=3))
    assert sum("ZeroDivisionError" in warning for warning in warnings_of(caplog)) == 1


def test_open_batch_is_named(app):
    work = app.job(name="work")(lambda: None)
    with pytest.raises(RuntimeError), app.batch() as batch:
        raise RuntimeError(work.enqueue())
    with pytest.raises(TimeoutError, match=f"batchq batch {batch.id} --close"):
        batch.wait(1)


@pytest.mark.gate
def test_cause_is_computed_rarely_and_its_failure_does_not_hide_the_timeout(app, monkeypatch):
    calls = []
    monkeypatch.setattr(diagnosis, "explain_waits", lambda *args, **kwargs: calls.append(1) or 1 / 0)
    with pytest.raises(TimeoutError, match=r"it is delayed$"):
        app.job(name="work", result=True)(lambda: None).enqueue_in(3600).result(600)
    assert 1 < len(calls) < 20


def test_batch_behind_a_backlog_reads_a_bounded_number_of_jobs(app):
    work = app.job(name="work")(lambda: None)
    app.pause("default")
    with app.batch() as first:
        work.enqueue_many([()] * 600)
    with app.batch() as second:
        work.enqueue()
    assert 0 < len(diagnosis.sample_queue(app.store, "default", [first.id])) <= diagnosis.SAMPLE_SIZE
    assert diagnosis.sample_queue(app.store, "default", [second.id]) == []
    with pytest.raises(TimeoutError, match="Queue default is paused"):
        second.wait(0)


def test_job_in_the_fallback_spool_is_named(app):
    with pytest.raises(TimeoutError, match="waits in this host's fallback spool"):
        JobRef(app, "a", "default", spooled=True).result(0)


def test_credentials_in_a_sequence_are_masked(app, caplog):
    call = app.job(name="work", result=True, sequence="https://user:hunter2@example.org/", backoff=[3600])(
        lambda: 1 / 0
    )
    call.enqueue()
    with pytest.raises(TimeoutError, match=r"example\.org") as caught:
        call.enqueue().result(7)
    [warning] = warnings_of(caplog)
    assert "hunter2" not in f"{caught.value} {warning}"


@pytest.mark.parametrize("kind", ["batch", "workflow", "import"])
def test_wait_that_makes_progress_does_not_warn(app, tmp_path, caplog, kind):
    work = app.job(name="work", rate="1/s")(lambda n: n)
    if kind == "import":
        (tmp_path / "rows.ndjson").write_text("".join(f"[{n}]\n" for n in range(20)))
        group = app.import_file(tmp_path / "rows.ndjson", work)
    elif kind == "batch":
        with app.batch() as group:
            work.enqueue_many((n,) for n in range(20))
    else:
        with app.workflow() as group:
            for n in range(20):
                group.add(work, n)
    group.wait(60)
    assert warnings_of(caplog) == []


def test_wait_for_a_signal_that_has_timed_out_is_due(app, monkeypatch):
    ref = app.job(name="work", result=True)(lambda: current_job().wait_for("ok", timeout=60)).enqueue()
    with pytest.raises(TimeoutError, match="at the latest"):
        ref.result(1)
    job = ref.get()
    monkeypatch.setattr(type(app.store), "now_ms", lambda self: job.since_ms)
    [reason] = diagnosis.explain_waits(app.store, [job], served=["default"])
    assert (reason.text, reason.command) == ("Its wait for the signal 'ok' has timed out, so it resumes now.", "")
