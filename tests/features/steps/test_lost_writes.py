"""A failover can lose a job's last steps while its attempt goes on."""

import sqlite3
from contextlib import closing

import pytest

from batchq import current_job


@pytest.mark.parametrize("signals", [0, 3])
@pytest.mark.parametrize("is_async", [False, True])
def test_lost_steps_run_again_and_are_not_taken_for_changed_code(app, harness, calls, is_async, signals):
    def work(number):
        calls.append(number)
        if calls == [0, 1]:
            db.backup(replica)
        elif calls == [0, 1, 2, 3]:
            replica.backup(db)
            # These make the journal longer than it was.
            for _ in range(signals):
                ref.signal("news")

    def order():
        for number in range(5):
            current_job().step("work", work, number)

    async def async_order():
        for number in range(5):
            await current_job().astep("work", work, number)

    with harness.store._database.read() as connection:
        db = connection
    ref = app.job(durable=True)(async_order if is_async else order).enqueue()
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as replica:
        harness.run_for(120)
    assert (ref.status(), calls) == (None, [0, 1, 2, 3, 1, 2, 4])
