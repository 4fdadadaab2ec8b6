"""A populated spool for the tests of the spool tools."""

from pathlib import Path

import pytest

from batchq.core.formats.batch import NewBatch
from batchq.job import Buried, Completed, IdempotencyKey, pack_error
from batchq.spool import SpoolStore
from tests.support.spools import Q, a_job, claim_all


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Create a spool with a job in every state, errors, idempotency keys, remembered ids, a batch and a lease."""
    store = SpoolStore(tmp_path / "s")
    store.begin(Q, NewBatch("b"))
    store.enqueue(Q, [a_job("dead", given=True), a_job("kept"), a_job("gone", given=True), a_job("active")])
    claims = {claim.id: claim for claim in claim_all(store, "w1")}
    store.acknowledge(Q, "w1", [Buried(claims["dead"], "bad", pack_error("E", "boom", attempt=1, at_ms=1))])
    store.acknowledge(Q, "w1", [Completed(claims["kept"], b'{"a":1.5}', 3_600_000), Completed(claims["gone"])])
    store.enqueue(
        Q, [a_job("p1", batch="b"), a_job("p2", priority=7), a_job("late", delay_ms=3_600_000)], IdempotencyKey("l", 3)
    )
    store.enqueue("other", [a_job("elsewhere")])
    store.pause("other")
    store.close()
    return tmp_path / "s"
