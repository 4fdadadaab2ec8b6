"""The reads that let a master skip idle queues and delete old jobs without loading them."""

from batchq.core.formats.states import ResultCode, State
from batchq.job import Buried, NewJob, pack_row

LEASE_MS = 15_000


def test_heartbeat_renews_every_queue_and_reports_work_and_expired_leases(store, clock):
    queues = ["idle", "ready", "delayed", "abandoned"]
    for queue in queues:
        store.register(queue, "w1", LEASE_MS)
    store.register("abandoned", "gone", LEASE_MS)
    clock.advance(2 * LEASE_MS)
    store.enqueue("ready", [NewJob("a", pack_row("work"))])
    store.enqueue("delayed", [NewJob("b", pack_row("work"), delay_ms=LEASE_MS // 2)])
    beats = store.heartbeat(queues, ["w1"], LEASE_MS)
    assert [beat.renewal.codes for beat in beats] == [(ResultCode.OK,)] * 4
    assert [beat.has_work for beat in beats] == [False, True, True, False]
    assert [beat.has_expired_lease for beat in beats] == [False, False, False, True]


def test_first_ended_lists_the_oldest_and_counts_all(store, clock):
    store.register("q", "w1", LEASE_MS)
    store.enqueue("q", [NewJob(name, pack_row("work")) for name in "cba"])
    for claim in store.claim("q", "w1", 3, 0).claims:
        store.acknowledge("q", "w1", [Buried(claim, "buried", b"")])
        clock.advance(1000)
    assert store.first_ended("q", State.DEAD, 2) == ([(name, store.get("q", name).since_ms) for name in "cb"], 3)
    assert store.first_ended("q", State.COMPLETED, 2) == ([], 0)
