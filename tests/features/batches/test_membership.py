"""A job that adds to its own batch leaves it open, because the batch's producer may not have finished."""

from contextlib import suppress

import pytest

from batchq import App


@pytest.fixture
def app():
    app = App("memory:")
    thumbnail = app.job(name="thumbnail")(lambda: None)

    @app.job
    def page(batch_id):
        with app.get_batch(batch_id):
            thumbnail.enqueue()

    @app.job
    async def async_page(batch_id):
        async with await app.aget_batch(batch_id):
            await thumbnail.aenqueue()

    @app.job(batch=10)
    def pages(jobs):
        for job in jobs:
            page(*job.args)

    return app


def open_batch(app, handler):
    with suppress(ConnectionError), app.batch() as batch:
        app.enqueue(handler, [batch.id])
        raise ConnectionError
    return batch


@pytest.mark.parametrize("handler", ["page", "async_page", "pages"])
def test_member_does_not_close_its_batch(app, jobs, handler):
    batches = [open_batch(app, handler) for _ in range(2)]
    jobs.run_pending()
    for batch in batches:
        assert (batch.progress().completed, batch.progress().closed) == (2, False)
        batch.close()
        assert batch.progress().finished


@pytest.mark.parametrize("handler", ["page", "pages"])
def test_another_job_closes_the_batch(app, jobs, handler):
    batch = open_batch(app, "page")
    jobs.run_pending()
    app.enqueue(handler, [batch.id])
    jobs.run_pending()
    assert batch.progress().finished
