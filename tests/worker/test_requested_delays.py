"""A job waits as long as its handler asks, also if the request comes from a task group or a header."""

import asyncio

import pytest

from batchq import App, ConfigError, Retry, Snooze, current_job

#: The tasks' errors, and the resulting delay in seconds and number of used attempts. The backoff is 7 s.
GROUPS = {
    "snoozes": ([Snooze(30), Snooze(60)], 60, 0),
    "retries": ([Retry(), Retry(after=60), Retry(after=30)], 60, 1),
    "both": ([Snooze(90), Retry(after=60)], 60, 1),
    "nested": ([ExceptionGroup("inner", [Snooze(60)]), Snooze(30)], 60, 0),
    "with a failure": ([Snooze(60), OSError()], 7, 1),
}


async def raise_in_tasks(errors):
    async def request(error):
        raise error

    async with asyncio.TaskGroup() as group:
        for error in errors:
            group.create_task(request(error))


def waits_of(function, jobs=1, **options):
    app = App("memory:")
    handler = app.job(name="work", backoff=lambda attempt, error: 7, retry_on=OSError, **options)(function)
    with app.testing() as harness:
        refs = [handler.enqueue() for _ in range(jobs)]
        harness.run_pending()
        stored = [ref.get() for ref in refs]
        assert {job.state for job in stored} == {"delayed"}
        return [((job.since_ms - app.store.now_ms()) / 1000, job.attempt) for job in stored]


@pytest.mark.parametrize("name", GROUPS)
def test_task_group_waits_for_its_longest_request(name):
    errors, seconds, attempts = GROUPS[name]

    async def work():
        await raise_in_tasks(errors)

    assert waits_of(work) == [(seconds, attempts)]


@pytest.mark.parametrize("durable", [False, True])
def test_task_group_in_a_step_snoozes_the_last_attempt(durable):
    async def work():
        await current_job().astep("poll", raise_in_tasks, [Snooze(60)])

    assert waits_of(work, durable=durable, max_attempts=1) == [(60, 0)]


@pytest.mark.parametrize("bisect", [False, True])
def test_request_from_a_task_group_delays_the_jobs_of_a_batch_handler(bisect):
    async def work(jobs):
        await raise_in_tasks([Retry(after=60)])

    assert waits_of(work, jobs=4, batch=4, bisect=bisect) == [(60, 1)] * 4


def test_bisecting_keeps_the_retry_of_one_task_from_failing_the_other_jobs():
    app = App("memory:")

    @app.job(batch=4, bisect=True, max_attempts=1, result=True)
    async def work(jobs):
        await raise_in_tasks([Retry() for job in jobs if job.args[0] == 2])

    with app.testing() as harness:
        refs = [work.enqueue(number) for number in range(4)]
        harness.run_pending()
        assert [ref.status() for ref in refs] == ["completed", "completed", "dead", "completed"]


def test_retry_after_header_may_have_a_fraction():
    assert Snooze("2.0").after_ms == 2000
    assert Retry(after=" 0.25 ").after_ms == 250
    for text in (".", "1.2.3", "1767225600.5"):
        with pytest.raises(ConfigError):
            Snooze(text)
