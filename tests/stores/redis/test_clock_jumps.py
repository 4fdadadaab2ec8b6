"""Leases, delayed jobs and job order when the store's clock jumps."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from batchq import backoff
from batchq.core.formats.states import ResultCode, unaccounted
from batchq.core.jobs.attempt import RetryOptions
from batchq.core.storage.store import Store
from batchq.core.util.clock import ManualClock
from batchq.job import Claim, Completed, IdempotencyKey, NewJob, pack_row
from batchq.spool import SpoolStore
from batchq.stores.recovery import LEASE_EXPIRED, LeaseWatch, RecoverySettings, reap
from batchq.stores.redis.store import RedisStore
from tests.support.servers import Servers, flavours

Q = "mail"
LEASE_MS = 15_000
HOUR_MS = 3_600_000


class StoreWithClock:
    """A store and a function that shifts its clock."""

    def __init__(self, store: Store, jump: Callable[[int], object]) -> None:
        self.store = store
        #: Shifts the clock by the given number of milliseconds.
        self.jump = jump


@pytest.fixture(params=(*flavours(), "spool"))
def store_with_clock(
    request: pytest.FixtureRequest, servers: Servers, prefix: str, tmp_path: Path
) -> Iterator[StoreWithClock]:
    """On Redis, the scripts add an offset key to the server's time. The spool uses a manual clock."""
    if request.param == "spool":
        clock = JumpingClock()
        result = StoreWithClock(SpoolStore(tmp_path / "s", clock=clock), clock.jump)
    else:
        server = servers.get(request.param)
        result = StoreWithClock(
            RedisStore(server.url, prefix=prefix, clock_offset=True),
            lambda ms: server.client.incrby(f"{prefix}:clock-offset", ms * 1000),
        )
    yield result
    stats = result.store.stats(Q)
    assert unaccounted(stats.counts, stats.totals) == 0
    result.store.close()


class JumpingClock(ManualClock):
    """A clock whose wall time can jump without affecting its monotonic time."""

    def jump(self, ms: int) -> None:
        self._us += ms * 1000


@pytest.fixture
def store(store_with_clock: StoreWithClock) -> Store:
    return store_with_clock.store


@pytest.fixture
def jump(store_with_clock: StoreWithClock) -> Callable[[int], object]:
    return store_with_clock.jump


class Masters:
    """Simulates masters, which renew leases and reap expired ones three times per lease."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.watch = LeaseWatch(LEASE_MS)
        self.at = 1000.0

    def turn(self, alive: list[str], *, reap_first: bool) -> int:
        """Advance by a third of a lease, and return the number of reaped jobs."""
        self.at += LEASE_MS / 3000
        moved = 0
        if not reap_first:
            self.store.renew(Q, alive, LEASE_MS)
        for worker, end in self.watch.expired(Q, self.store.leases(Q), self.at):
            moved += reap(self.store, Q, worker, LEASE_EXPIRED, RecoverySettings(_retry_options, 10), expected_ms=end)
        if reap_first:
            self.store.renew(Q, alive, LEASE_MS)
        return moved


def _retry_options(claim: Claim) -> RetryOptions:
    return RetryOptions(max_attempts=5, backoff=backoff.fixed(1.0))


def _claimed(store: Store, worker: str) -> Claim:
    assert store.register(Q, worker, LEASE_MS) is ResultCode.OK
    store.enqueue(Q, [NewJob(f"of-{worker}", pack_row("send"))])
    [claim] = store.claim(Q, worker, 1, 0).claims
    return claim


@pytest.mark.parametrize("reap_first", [True, False])
def test_forward_clock_jump_does_not_reap_a_live_worker(
    store: Store, jump: Callable[[int], object], reap_first: bool
) -> None:
    _claimed(store, "w1")
    masters = Masters(store)
    masters.turn(["w1"], reap_first=reap_first)
    for _ in range(3):
        jump(HOUR_MS)
        assert masters.turn(["w1"], reap_first=reap_first) == 0
    assert store.stats(Q).counts["active"] == 1


def test_backward_clock_jump_does_not_extend_the_lease_of_a_dead_worker(
    store: Store, jump: Callable[[int], object]
) -> None:
    _claimed(store, "gone")
    store.register(Q, "alive", LEASE_MS)
    masters = Masters(store)
    jump(-HOUR_MS)
    masters.turn(["alive"], reap_first=False)
    assert store.leases(Q).ends["gone"] <= store.now_ms() + LEASE_MS + 100
    jump(LEASE_MS + 1000)
    masters.turn(["alive"], reap_first=False)
    assert masters.turn(["alive"], reap_first=False) == 1
    assert store.stats(Q).totals["lost"] == 1


def test_delayed_jobs_are_promoted_once_across_clock_jumps(store: Store, jump: Callable[[int], object]) -> None:
    store.enqueue(Q, [NewJob(f"j{n}", pack_row("send"), 0, 1000 + n) for n in range(10)])
    jump(-HOUR_MS)
    assert store.promote(Q).moved == 0
    jump(2 * HOUR_MS)
    assert store.promote(Q).moved == 10
    jump(-HOUR_MS)
    assert store.promote(Q).moved == 0
    assert store.stats(Q).counts["pending"] == 10


def test_order_idempotency_keys_and_custom_ids_survive_clock_jumps(store: Store, jump: Callable[[int], object]) -> None:
    for n, ms in enumerate((0, -HOUR_MS, 3 * HOUR_MS, -HOUR_MS)):
        jump(ms)
        assert store.enqueue(Q, [NewJob(f"j{n}", pack_row("send"), given=True)], IdempotencyKey("stream", n)).codes == [
            ResultCode.OK
        ]
    jump(-2 * HOUR_MS)
    assert store.enqueue(Q, [NewJob("j9", pack_row("send"))], IdempotencyKey("stream", 3)).codes == [ResultCode.AGAIN]
    store.register(Q, "w", LEASE_MS)
    claims = store.claim(Q, "w", 9, 0).claims
    assert [claim.id for claim in claims] == ["j0", "j1", "j2", "j3"]
    jump(HOUR_MS)
    assert set(store.acknowledge(Q, "w", [Completed(claim) for claim in claims])) == {ResultCode.OK}
    jump(-HOUR_MS)
    assert store.enqueue(Q, [NewJob("j0", pack_row("send"), given=True)]).codes == [ResultCode.KNOWN]
