"""A wait outlasts a short outage, but not its timeout."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest
from click.testing import CliRunner

from batchq import App, StoreUnavailable
from batchq.cli import batches, workflows
from batchq.client import polling
from batchq.core.util.clock import ManualClock
from batchq.errors import StoreDenied
from batchq.features.workflows.forwarder import forward
from batchq.job import Completed
from tests.support.outages import complete_all
from tests.support.proxy import Proxy
from tests.support.timeouts import retry_once


def job(app, work, folder):
    ref = work.enqueue(1)
    return ref.result, ref.aresult


def batch(app, work, folder):
    with app.batch() as made:
        work.enqueue(1)
    return made.wait, made.await_finished


def workflow(app, work, folder):
    with app.workflow() as flow:
        flow.add(work, 1)
    return flow.wait, flow.await_finished


def step(app, work, folder):
    with app.workflow() as flow:
        made = flow.add(work, 1)
    return made.result, made.aresult


def file(app, work, folder):
    (folder / "rows.ndjson").write_text("[1]\n")
    made = app.import_file(folder / "rows.ndjson", "work")
    return made.wait, made.await_finished


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("start", [job, batch, workflow, step, file])
def test_wait_goes_on_after_an_outage(redis_server, prefix, tmp_path, monkeypatch, start, is_async):
    retry_once(monkeypatch)
    monkeypatch.setattr(polling, "_OUTAGE_PAUSE_S", 0.0)
    with Proxy(redis_server.port) as proxy, App(proxy.url, prefix=prefix, fallback=None, spool=tmp_path / "s") as app:
        wait, async_wait = start(app, app.job(name="work", result=True)(lambda number: 7), tmp_path)
        outages = []

        def after_poll():
            outages.append(app.store.outage.since is not None)
            proxy.refusing = len(outages) < 3
            if proxy.refusing:
                proxy.cut_all()
                return
            app.store.register("default", "w", 60_000)
            [claim] = app.store.claim("default", "w", 1, 0).claims
            app.store.acknowledge("default", "w", [Completed(claim, b"7", 600_000)])
            list(forward(app.store, "default"))

        monkeypatch.setattr(app.producer, "check_pools", after_poll)
        monkeypatch.setattr(app.producer, "sleep", lambda seconds: None)
        assert asyncio.run(async_wait(600)) if is_async else wait(600)
        assert outages == [False, True, True]


@pytest.mark.parametrize(("start", "module"), [(batch, batches), (workflow, workflows)], ids=["batch", "workflow"])
def test_watch_goes_on_after_an_outage(redis_server, prefix, monkeypatch, start, module):
    retry_once(monkeypatch)
    with Proxy(redis_server.port) as proxy, App(redis_server.url, prefix=prefix, fallback=None) as app:
        wait, _ = start(app, app.job(name="work")(lambda number: None), None)
        pauses = []

        def pause(seconds):
            pauses.append(seconds)
            proxy.refusing = len(pauses) == 1
            proxy.cut_all()
            complete_all(app.store, "default")
            list(forward(app.store, "default"))

        monkeypatch.setattr(module, "time", SimpleNamespace(sleep=pause))
        arguments = [wait.__self__.id, "--watch", "--url", proxy.url, "--prefix", prefix]
        done = CliRunner().invoke(getattr(module, start.__name__), arguments, catch_exceptions=False)
        assert done.exit_code == 0
        assert len(pauses) >= 2


def seconds_until_error(timeout, *, is_up=lambda now: now == 0, error=StoreUnavailable, is_one_job=True):
    """Each failed poll takes a second."""
    clock = ManualClock()
    began = clock.monotonic()
    producer = SimpleNamespace(clock=clock, sleep=lambda s: clock.advance(int(s * 1000)), check_pools=lambda: None)

    def poll():
        if is_up(clock.monotonic() - began):
            return []
        clock.advance(1000)
        raise error("down")

    with pytest.raises(error, match="down"):
        polling.ResultPoller(producer, timeout, mock.Mock(), is_one_job=is_one_job).until(poll, "job")
    return clock.monotonic() - began


@pytest.mark.parametrize(
    ("timeout", "is_one_job", "limit"), [(4, True, 4), (600, True, 60), (None, True, 10), (None, False, 60)]
)
def test_long_outage_raises_its_error_within_the_limit(timeout, is_one_job, limit):
    assert limit - 1.5 < seconds_until_error(timeout, is_one_job=is_one_job) <= limit


def test_each_outage_gets_the_whole_limit():
    assert 158 < seconds_until_error(600, is_up=lambda now: now == 0 or 50 < now < 100) <= 161


def test_denial_or_failed_first_poll_is_raised_at_once():
    assert seconds_until_error(600, is_up=lambda now: False) < 1.1
    assert seconds_until_error(600, error=StoreDenied) < 1.1
