"""Enqueues whose id belongs to a cancelled job or to another handler."""

import asyncio

import pytest

from batchq import App, ConfigError, current_job
from batchq.job import NewJob, pack_row
from batchq.spool import drop
from tests.support.spools import ingest


@pytest.mark.parametrize("route", ["enqueue", "async", "many", "inbox"])
def test_cancelled_id_raises_in_a_single_call_and_is_logged(route, tmp_path, caplog):
    with App(f"spool:{tmp_path}/spool") as app:
        publish = app.job(name="publish")(lambda: None)
        call = publish.options(job_id="post-7")
        assert [call.enqueue().created, call.enqueue().created] == [True, False]
        app.cancel("post-7")
        if route == "enqueue":
            with pytest.raises(ConfigError, match=r"post-7.*cancelled"):
                call.enqueue()
        elif route == "async":
            with pytest.raises(ConfigError, match=r"post-7.*cancelled"):
                asyncio.run(call.aenqueue())
        elif route == "many":
            publish.enqueue_many([()], job_id=lambda *item: "post-7")
        else:
            drop(tmp_path / "spool", [("default", NewJob("post-7", pack_row("publish"), given=True))])
            ingest(app.store)
    assert caplog.text.count("id_cancelled queue=default job=post-7 jobs=1") == 1


def test_following_the_advice_moves_a_job_and_keeps_it_cancellable(caplog):
    app, sent = App(), []
    remind = app.job(name="remind")(lambda cart: sent.append(cart))
    with app.testing() as jobs:
        app.cancel(remind.options(job_id="cart-7").enqueue_in("1h", "old").id)
        with pytest.raises(ConfigError):
            remind.options(job_id="cart-7").enqueue_in("2h", "dropped")
        assert "save its ref.id for app.cancel()" in caplog.text
        assert "debounce=" in caplog.text
        assert "unique=" not in caplog.text

        for cart in ("moved", "paid"):
            ref = remind.enqueue_in("1h", cart)
            assert app.cancel(ref.id)
        remind.enqueue_in("5h", "moved")
        jobs.run_for("4h")
        assert sent == []
        jobs.run_for("2h")
        assert sent == ["moved"]


@pytest.mark.parametrize(
    "send",
    [
        lambda call: call.options(job_id="order-7").enqueue(),
        lambda call: asyncio.run(call.options(job_id="order-7").aenqueue()),
        lambda call: call.enqueue_many([()], job_id=lambda item: "order-7"),
    ],
)
def test_id_of_another_handler_raises(send, any_url):
    with App(any_url, fallback=False) as app:
        assert [send(app.call("bill")).created for _ in range(2)] == [1, 0]
        with pytest.raises(ConfigError, match=r"order-7.*no job of ship.*another handler"):
            send(app.call("ship"))


def test_bulk_call_stores_its_other_jobs_before_it_raises(any_url):
    with App(any_url, fallback=False) as app:
        app.enqueue("bill", job_id="order-7")
        with pytest.raises(ConfigError, match="1999 of its 2000 jobs were created"):
            app.call("ship").enqueue_many([(n,) for n in range(2000)], job_id=lambda item: f"order-{item[0]}")
        assert app.store.stats("default").counts["pending"] == 2000


def test_only_the_refused_one_of_concurrent_calls_raises(any_url):
    async def send_all(app):
        calls = [app.call(name).options(job_id=job_id) for name, job_id in ("a1", "b1", "a1", "b2")]
        return await asyncio.gather(*(call.aenqueue() for call in calls), return_exceptions=True)

    with App(any_url, fallback=False) as app:
        first, refused, repeated, other = asyncio.run(send_all(app))
    assert isinstance(refused, ConfigError)
    assert [first.created, repeated.created, other.created] == [True, False, True]


@pytest.mark.parametrize(("name", "state"), [("bill", "completed"), ("ship", "dead")])
def test_retried_job_passes_a_cancelled_id_but_not_that_of_another_handler(name, state):
    app = App()

    @app.job(backoff=["1m"], max_attempts=2, result=True)
    def start():
        is_first = current_job().attempt == 1
        app.enqueue("bill" if is_first else name, job_id="bill-1", delay="1h")
        if is_first:
            raise ConnectionError

    with app.testing(raises=False) as jobs:
        ref = start.enqueue()
        jobs.run_for("10s")
        assert app.cancel("bill-1")
        jobs.run_for("5m")
        assert ref.get().state == state
