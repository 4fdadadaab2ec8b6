"""An enqueue that is dropped because its id was cancelled logs a warning."""

import asyncio

import pytest

from batchq import App
from batchq.job import NewJob, pack_row
from batchq.spool import drop
from tests.support.spools import ingest


@pytest.mark.parametrize("route", ["enqueue", "async", "many", "inbox"])
def test_dropped_enqueue_warns(route, tmp_path, caplog):
    with App(f"spool:{tmp_path}/spool") as app:
        publish = app.job(name="publish")(lambda: None)
        call = publish.options(job_id="post-7")
        assert [call.enqueue().created, call.enqueue().created] == [True, False]
        app.cancel("post-7")
        if route == "enqueue":
            call.enqueue()
        elif route == "async":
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
