"""Sequences and groups in a real pool."""

import signal

from batchq import App
from tests.support.sequences import APP, check_order, enqueue_sequences


def test_order_holds_through_crashes_retries_limits_and_a_reload(rig):
    rig.app(APP)
    with App(rig.url, prefix=rig.prefix, fallback=False) as app:
        sequences = enqueue_sequences(app)
    pool = rig.start(n=2, ready=False)
    rig.until(lambda: any(rig.ledger.starts(ids[10]) for ids in sequences), "a job is held")
    old_workers = set(pool.workers())
    pool.send(signal.SIGHUP)
    rig.until(lambda: set(pool.workers()) - old_workers, "a new worker starts")
    rig.release()
    assert rig.until_counts(done=60).totals["crashed"] == 3
    check_order(rig, sequences)
