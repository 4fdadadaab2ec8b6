"""`result()` waits while a job's row is in the outbox, and no longer."""

import pytest

from batchq import ResultGone
from batchq.client import refs
from batchq.client.producer import Producer


@pytest.mark.slow_variants("postgresql-True|mysql-False")
@pytest.mark.parametrize("joins_transaction", [False, True])
def test_result_ends_when_the_row_has_left_the_outbox_and_the_job_is_gone(new_shop, monkeypatch, joins_transaction):
    shop = new_shop(max_pending=1)
    shop.record.enqueue("fills the queue")
    with shop.engine.connect() as connection:
        if joins_transaction:
            connection.begin()
        with shop.session(bind=connection) as session:
            ref = shop.add(session, "waits", result=60)
            session.commit()
        assert ref.spooled

        def relay_and_cancel():
            assert shop.relay() == 1
            shop.app.store.cancel("default", [ref.id])

        steps = iter([int, connection.commit, shop.run_jobs, relay_and_cancel])
        monkeypatch.setattr(refs, "CHECK_ARRIVAL_S", 0.0)
        monkeypatch.setattr(Producer, "sleep", lambda self, seconds: next(steps)())
        with pytest.raises(ResultGone):
            ref.result()
    assert next(steps, None) is None
