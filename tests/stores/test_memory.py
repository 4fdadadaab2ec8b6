"""Behaviour of the memory store that the contract suite does not cover."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from batchq.stores.memory import MemoryStore
from tests.support.spools import Q, a_job, claim_all, fork, wait


def test_close_keeps_the_jobs():
    store = MemoryStore()
    store.enqueue(Q, [a_job("a")])
    store.close()
    assert [claim.id for claim in claim_all(store, "w")] == ["a"]


@pytest.mark.process
def test_child_forked_beside_writing_threads_gets_its_own_consistent_copy():
    store = MemoryStore()

    def child():
        pending = store.stats(Q).counts["pending"]
        assert len(claim_all(store, "w")) == pending

    with ThreadPoolExecutor(2) as pool:
        for n in range(400):
            pool.submit(store.enqueue, Q, [a_job()])
            if n % 100 == 99:
                assert wait(fork(child)) == 0
    assert store.stats(Q).counts["pending"] == 400
