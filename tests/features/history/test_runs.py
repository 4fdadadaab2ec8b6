"""What a run records, and how runs are found."""

import asyncio
import time
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from batchq import App, ConfigError, Snooze, current_job, fixed
from batchq.core.reporting.excerpts import excerpt
from batchq.core.util.json import orjson
from batchq.features.history.queries import RunFilter, find
from batchq.job import NewJob, pack_row
from batchq.worker.cpu import CpuClock, timed


def make_app(**settings):
    app = App("memory:", **settings)

    @app.job(name="shop.bill", max_attempts=2, backoff=fixed(30))
    def bill(customer, note="", fails=0):
        current_job().annotate(invoice=f"inv-{customer}")
        if current_job().attempt <= fails:
            raise ValueError(f"card {customer} declined")
        return {"paid": customer}

    return app, bill


def test_each_attempt_is_recorded_as_a_run():
    app, bill = make_app()
    with app.testing() as harness:
        start_ms = app.store.now_ms()
        ref = bill.options(group="acme").enqueue(4711, fails=1)
        harness.advance(5)
        harness.run_pending()
        harness.advance(32)
        harness.run_pending()
        second, first = app.runs(job_id=ref.id)
        assert app.get(ref.id) is None
    assert (first.outcome, first.error_kind, first.error) == ("retried", "ValueError", "card 4711 declined")
    assert (first.attempt, first.wait_ms, first.started_ms) == (1, 5000, start_ms + 5000)
    assert (second.outcome, second.attempt, second.wait_ms, second.result) == ("completed", 2, 2000, {"paid": 4711})
    assert (second.args, second.kwargs, second.group) == ([4711], {"fails": 1}, "acme")
    assert (second.details, second.enqueued_ms) == ({"invoice": "inv-4711"}, start_ms)


def test_runs_can_be_searched_and_filtered():
    app, bill = make_app()
    with app.testing() as harness:
        # Two generated ids can differ only in the case of a letter, which a search ignores.
        first = bill.options(job_id="first-bill").enqueue(1, note='Straße "7" {x}').id
        harness.run_for(100)
        second = bill.options(group="a{b}").enqueue(2, fails=2).id
        harness.run_for(100)

        def ids(*search, **filters):
            return [run.job_id for run in app.runs(*search, **filters)]

        assert ids() == ids(handler="bill") == ids("SHOP.b") == ids("testing-0") == [second, second, first]
        assert ids("STRASSE") == ids('"7" {x}') == ids("inv-1") == ids(first[2:]) == [first]
        assert ids(outcome="completed") == ids(until=150) == [first]
        assert ids("declined") == ids(outcome="failed") == ids(group="a{b}") == ids(since=150) == [second, second]
        assert ids(outcome="dead") == ids(limit=1) == [second]
        assert ids(handler="ill") == ids(queue="other") == ids("kwargs") == []
        assert ids(since=datetime(2100, 1, 1, tzinfo=UTC)) == []
        for wrong in ({"outcome": "done"}, {"since": datetime(2020, 1, 1)}, {"limit": 0}, {"queue": "a b"}):
            with pytest.raises(ConfigError):
                app.runs(**wrong)


def test_search_does_not_match_fields_hidden_from_the_reader():
    app, bill = make_app()
    with app.testing() as harness:
        bill.enqueue(1, note="secret")
        harness.run_pending()
        assert len(find(app.store, RunFilter("secret"))) == 1
        assert find(app.store, RunFilter("secret"), visible=lambda run: replace(run, kwargs={})) == []
        for part in ("cret", "hid"):
            assert len(find(app.store, RunFilter(part), visible=lambda run: replace(run, args=["hidden cret"]))) == 1


@pytest.mark.parametrize(("setting", "option"), [("minimal", None), ("off", "minimal"), ("full", "minimal")])
def test_minimal_history_stores_no_user_data(setting, option):
    app = App("memory:", history=setting)

    @app.job(history=option, max_attempts=1)
    def charge(card, fails):
        current_job().annotate(order=7)
        if fails:
            raise ValueError(card)
        return card

    with app.testing() as harness:
        charge.enqueue("4242-secret", False)
        charge.enqueue("4242-secret", True)
        harness.run_pending()
        found = [(run.outcome, run.error_kind, run.details) for run in app.runs()]
        assert found == [("dead", "ValueError", {"order": 7}), ("completed", "", {"order": 7})]
        monitor = app.store.monitor()
        assert b"secret" not in b"".join(monitor.run_chunks("default", monitor.run_names("default")))


def test_history_can_be_off():
    app, bill = make_app(history="off")
    with app.testing() as harness:
        bill.enqueue(1)
        assert len(harness.run_pending()) == 1
        assert app.runs() == []
    with pytest.raises(ConfigError, match="history"):
        app.job(history=False)(lambda: None)


def test_long_argument_does_not_hide_the_others():
    app, bill = make_app()
    with app.testing() as harness:
        bill.enqueue(note="x" * 100_000, customer=4711)
        harness.run_pending()
        [run] = app.runs("4711")
    assert run.kwargs == {"note": "x" * 499 + "…", "customer": 4711}


def test_bisected_batch_records_only_final_attempts():
    app = App("memory:")

    @app.job(batch=4, bisect=True, max_attempts=1)
    def load(jobs):
        for job in jobs:
            job.annotate(size=len(jobs))
        if [2] in [job.args for job in jobs]:
            raise ValueError("bad row")

    with app.testing() as harness:
        load.enqueue_many([(n,) for n in range(4)])
        harness.run_pending()
        found = sorted((run.args[0], run.outcome, run.details["size"]) for run in app.runs())
    assert found == [(0, "completed", 2), (1, "completed", 2), (2, "dead", 1), (3, "completed", 1)]


def test_cpu_time_is_recorded_and_a_snooze_is_a_run():
    app = App("memory:")

    @app.job
    def spin():
        end = time.thread_time() + 0.01
        while time.thread_time() < end:
            pass
        raise Snooze(60)

    with app.testing() as harness:
        spin.enqueue()
        harness.run_pending()
        [run] = app.runs()
    assert (run.outcome, run.cpu_ms >= 10) == ("snoozed", True)


def test_cpu_clock_makes_few_system_calls():
    readings = iter([500, 700])
    clock = CpuClock(lambda: next(readings))
    assert [clock.at(now) for now in (10**6, 10**6 + 30, 10**9, 10**9 + 5)] == [500, 530, 700, 705]


def test_cpu_time_of_a_coroutine_excludes_other_tasks():
    clock = [0]

    async def work(cost):
        try:
            for _ in range(3):
                clock[0] += cost
                await asyncio.sleep(0)
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            return cost

    async def run(total, cost):
        return await timed(work(cost), lambda now: clock[0], total)

    async def main():
        tasks = [asyncio.create_task(run(total, cost)) for total, cost in zip(totals, (1, 100), strict=True)]
        for _ in range(5):
            await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        return await asyncio.gather(*tasks)

    totals = [[0], [0]]
    assert asyncio.run(main()) == [1, 100]
    assert totals == [[3], [300]]


class Lazy(list):
    def __iter__(self):
        raise AssertionError("a query was run")

    __repr__ = __len__ = __iter__


def test_excerpt_is_small_json_and_runs_no_application_code():
    loop = []
    loop.append(loop)
    wide = [[["x" * 100] * 100] * 100] * 100
    for value in (loop, wide, {n: n for n in range(10**4)}, "\ud800", 10**5000, {(1,): float("nan")}):
        assert len(orjson.dumps(excerpt(value))) < 2000
    value = (Lazy([1]), object(), datetime(2020, 1, 2), b"x")
    assert excerpt(value) == [[1], "<object>", "2020-01-02 00:00:00", "<bytes, 1 B>"]


def test_credentials_are_masked_before_they_are_stored():
    app = App("memory:")
    url = "https://user:hunter2@example.org/hook?token=hunter2"

    @app.job(max_attempts=1)
    def call(url, headers):
        current_job().annotate(url=url)
        raise OSError(f"cannot reach {url}")

    with app.testing() as harness:
        call.enqueue(url, headers={"Authorization": "hunter2"})
        harness.run_pending()
        assert len(app.runs(url)) == 1
        monitor = app.store.monitor()
        assert b"hunter2" not in b"".join(monitor.run_chunks("default", monitor.run_names("default")))


def test_run_records_the_error_of_mismatched_arguments():
    app, _ = make_app()
    with app.testing() as harness:
        app.store.enqueue("default", [NewJob("old", pack_row("shop.bill", [], {"client": 1}))])
        harness.run_pending()
        [run] = app.runs()
    assert (run.outcome, run.error_kind) == ("snoozed", "TypeError")
