"""Repeated names are numbered from 1 in each attempt, although a cursor lets the attempt skip calls."""

import pytest

from batchq import current_job
from tests.support.logs import reasons


@pytest.mark.parametrize(
    ("name", "reads_cursor", "warnings"), [("page", True, 1), ("page {}", True, 0), ("page", False, 0)]
)
def test_a_name_on_both_sides_of_a_checkpoint_is_reported(app, harness, note, caplog, name, reads_cursor, warnings):
    @app.job(durable=True)
    def crawl():
        job = current_job()
        cursor = job.cursor if reads_cursor else None
        for page in range(cursor or 0, 3):
            job.step(name.format(page), note, page)
            job.checkpoint(page + 1)

    crawl.enqueue()
    harness.run_pending()
    assert ["'page' is used before and after" in why for why in reasons(caplog, "step_out_of_order")] == [
        True
    ] * warnings


def test_checkpoints_inside_steps_are_not_reported(app, harness, calls, caplog):
    @app.job(durable=True)
    def crawl():
        job = current_job()
        for _ in range(3):
            job.step("page", lambda: job.checkpoint((job.cursor or 0) + 1))
        calls.append(job.cursor)

    crawl.enqueue()
    harness.run_pending()
    assert (calls, caplog.records) == ([3], [])
