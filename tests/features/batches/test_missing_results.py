"""Batches that outlast their results."""

import asyncio

import pytest

from batchq import App, ResultGone

app = App("memory:")


@app.job
def echo(n):
    return n


def slow_batch(result):
    with app.batch() as batch:
        echo.options(result=result).enqueue(1)
        echo.options(result="1h", delay="3m").enqueue(2)
    return batch


async def collect(results):
    return [one async for one in results]


READERS = {
    "results": lambda batch, timeout: list(batch.results(timeout)),
    "aresults": lambda batch, timeout: asyncio.run(collect(batch.aresults(timeout))),
}
WAITS = {
    "wait": lambda batch, timeout: batch.wait(timeout),
    "await_finished": lambda batch, timeout: asyncio.run(batch.await_finished(timeout)),
}


@pytest.mark.parametrize("call", READERS | WAITS)
def test_waiting_caller_is_warned_once_when_the_first_result_expires(caplog, call):
    with app.testing():
        batch = slow_batch("30s")
        for timeout, warnings in (20, 0), (80, 1), (20, 1):
            with pytest.raises(TimeoutError):
                (READERS | WAITS)[call](batch, timeout)
            assert caplog.text.count("1 of 1 results are missing") == warnings
    assert "Add the time for the 1 unfinished job." in caplog.text


def test_wait_does_not_warn_of_jobs_that_keep_no_result(caplog):
    with app.testing():
        assert slow_batch(False).wait().completed == 2
    assert "results_missing" not in caplog.text


@pytest.mark.parametrize("call", READERS)
def test_error_names_a_duration_that_would_have_been_enough(call):
    with app.testing() as jobs:
        batch = slow_batch("5d")
        jobs.run_for("60h")
        with pytest.raises(ResultGone, match=r"1 of 2 results are missing.*result='3d'"):
            READERS[call](batch, None)
