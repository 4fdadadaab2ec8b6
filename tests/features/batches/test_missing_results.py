"""How long a batch's results last."""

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


@pytest.mark.parametrize("call", READERS)
def test_error_names_a_duration_that_would_have_been_enough(call):
    with app.testing() as jobs:
        batch = slow_batch("5d")
        jobs.run_for("60h")
        with pytest.raises(ResultGone, match=r"1 of 2 results are missing.*result='3d'"):
            READERS[call](batch, None)


@pytest.mark.parametrize("result", [True, "30s"])
def test_results_last_until_an_hour_after_their_batch(result):
    with app.testing() as jobs:
        with app.batch() as batch:
            for hours in range(4):
                echo.options(result=result, delay=hours * 3600).enqueue(hours)
        jobs.run_for("235m")
        assert sorted(value for _, value in batch.results()) == [0, 1, 2, 3]
        jobs.run_for("2h")
        assert list(app.jobs(state="completed")) == []
