"""Listings of a queue that workers, producers, operators and the caller's own loop change meanwhile.

To try other seeds, set BATCHQ__TEST_SEEDS to a range such as 100-600.
"""

import random
from collections import Counter
from contextlib import contextmanager
from itertools import count, islice
from types import SimpleNamespace

import pytest

from batchq.client.jobs import Listing
from batchq.client.scan import Scan
from batchq.core.formats.record import with_policy
from batchq.core.formats.states import COUNTED, State
from batchq.job import Completed, Released, pack_row
from batchq.stores.redis.store import RedisStore
from tests.support.operations import DAY_MS, OUTCOMES, Q, a_job, listed, put, register_worker, retried, take
from tests.support.seeds import asked_seeds, limits_each_seed, time_limit

SEEDS = asked_seeds("0-1")
PAGE = 4


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr("batchq.client.jobs.PAGE", PAGE)
    monkeypatch.setattr("batchq.client.scan.MAX_JOBS", PAGE)


@pytest.fixture(params=["stopped", "running"])
def any_clock(request, clock, monkeypatch):
    if request.param == "running":
        monkeypatch.setattr("batchq.client.visits.time", SimpleNamespace(sleep=lambda s: clock.advance(s * 1000)))


def listing(store, state, **paging):
    return Listing(Scan(store, [Q], [state]), **paging)


def ordered_job(job_id, policy, **options):
    return a_job(job_id, row=with_policy(pack_row("send"), policy), **options)


class Traffic:
    """Changes a queue at random, and knows which jobs have stayed in one state throughout."""

    def __init__(self, store, clock, state, seed):
        self.store, self.clock, self.state = store, clock, state
        self.random = random.Random(seed)
        self.numbers = count()
        self.claims = []
        self.kinds = self.random.choice([["plain"], ["plain", "plain", "priority", "group", "sequence"]])
        register_worker(store, lease_ms=DAY_MS)
        self.enqueue(70, is_delayed=state is State.DELAYED)
        if state not in (State.PENDING, State.DELAYED):
            self.claims = take(store, want=50)
        if state in (State.DEAD, State.COMPLETED):
            self.finish(50, OUTCOMES["bury"] if state is State.DEAD else self.completed)
        self.stayed = set(self.ids(state))

    def ids(self, state):
        return self.store.monitor().ids(Q, state)

    def neighbours(self, state):
        ids = self.ids(state)
        start = self.random.randrange(len(ids) + 1)
        return ids[start : start + self.random.choice([1, 1, 2, 6])]

    def new_job(self, is_delayed):
        job_id = f"{self.random.choice('aBc_')}{next(self.numbers)}"
        delay_ms = self.random.randrange(1, 30) * 1000 if is_delayed else 0
        kind = self.random.choice(self.kinds)
        if kind in ("group", "sequence"):
            return ordered_job(job_id, {kind: self.random.choice("uvwxyz")}, delay_ms=delay_ms)
        return a_job(job_id, priority=self.random.randint(-2, 2) if kind == "priority" else 0, delay_ms=delay_ms)

    def enqueue(self, jobs=1, is_delayed=False):
        put(self.store, *(self.new_job(is_delayed) for _ in range(jobs)))

    def delay(self):
        self.enqueue(is_delayed=True)

    def claim(self):
        self.claims += take(self.store, want=self.random.randint(1, 3))

    def completed(self, claim):
        return Completed(claim, b"1", self.random.randint(1, 4) * DAY_MS)

    def finish(self, jobs=2, outcome=None):
        outcomes = [self.completed, OUTCOMES["bury"], Released, lambda claim: retried(claim, 1)]
        ended, self.claims = self.claims[:jobs], self.claims[jobs:]
        self.store.acknowledge(Q, "w1", list(map(outcome or self.random.choice(outcomes), ended)))

    def promote(self):
        self.clock.advance(300)
        self.store.promote(Q)

    def requeue(self):
        self.store.requeue(Q, self.neighbours(self.random.choice([State.DEAD, State.COMPLETED])))

    def purge(self):
        state = State.PENDING if self.state is State.ACTIVE else self.state
        self.store.purge(Q, state, self.neighbours(state))

    def step(self):
        self.clock.advance(self.random.randrange(2))
        if self.random.random() < 0.5:
            steps = [self.enqueue, self.delay, self.claim, self.finish, self.promote, self.requeue, self.purge]
            self.random.choice(steps)()
            self.stayed.intersection_update(self.ids(self.state))


@contextmanager
def before_each_round_trip(store, step):
    is_stepping = False

    def wrap(call):
        def wrapped(*args, **options):
            nonlocal is_stepping
            if not is_stepping:
                is_stepping = True
                step()
                is_stepping = False
            return call(*args, **options)

        return wrapped

    is_redis = isinstance(store, RedisStore)
    owner, names = (store._redis, ("run", "run_script")) if is_redis else (store._database, ("query", "read"))
    with pytest.MonkeyPatch.context() as patch:
        for name in names:
            patch.setattr(owner, name, wrap(getattr(owner, name)))
        yield


def newest_first(store, state):
    return Scan(store, [Q], [state]).outlines(Q, state)


def by_cursor(store, state):
    cursor = None
    while cursor != "":
        page = listing(store, state, limit=PAGE, cursor=cursor or "")
        yield from page
        cursor = page.cursor


@pytest.mark.gate
@limits_each_seed
@pytest.mark.parametrize(
    ("read", "state"),
    [
        *((listing, state) for state in COUNTED),
        *((newest_first, state) for state in (State.DEAD, State.COMPLETED)),
        *((by_cursor, state) for state in (State.PENDING, State.DEAD)),
    ],
)
def test_each_job_that_stays_is_listed_once(clock, read, state):
    checked = 0
    for seed in SEEDS:
        store = clock.open()
        traffic = Traffic(store, clock, state, seed)
        with time_limit(seed), before_each_round_trip(store, traffic.step):
            seen = Counter(job.id for job in islice(read(store, state), 1000))
        assert seen.total() < 1000, f"seed {seed} does not end"
        assert traffic.stayed - seen.keys() == set(), f"seed {seed} missed jobs"
        # Separate calls can repeat pending jobs, if all those near the cursor have left.
        if (read, state) != (by_cursor, State.PENDING):
            unique = seen if read is listing else traffic.stayed
            assert [one for one in unique if seen[one] > 1] == [], f"seed {seed} repeated jobs"
        checked += len(traffic.stayed)
    assert checked


@pytest.mark.parametrize("priority", [-1, 0, 1])
def test_loop_replaces_each_pending_job_once(store, any_clock, priority):
    ids = put(store, *(a_job(f"j{n}", priority=priority) for n in range(14)))
    for job in islice(listing(store, State.PENDING), 100):
        store.cancel(Q, [job.id])
        put(store, a_job(f"{job.id}-new", priority=priority))
    assert listed(store, State.PENDING) == [f"{one}-new" for one in ids]


def test_loop_requeues_each_dead_job_once(store, clock, any_clock):
    def bury_all():
        clock.advance(1)
        store.acknowledge(Q, "w1", list(map(OUTCOMES["bury"], take(store, want=20))))

    register_worker(store)
    ids, seen = put(store, *"abcdefghijk"), []
    bury_all()
    for job in islice(listing(store, State.DEAD), 100):
        seen.append(job.id)
        store.requeue(Q, [job.id])
        bury_all()
    assert seen == ids


def test_loop_finds_a_delayed_job_that_it_has_unblocked(store, any_clock):
    put(store, *(ordered_job(one, {"sequence": "s"}, delay_ms=1000) for one in ("first", "second")))
    put(store, *(a_job(delay_ms=5000) for _ in range(10)))
    for job in listing(store, State.DELAYED):
        store.cancel(Q, [job.id])
    assert listed(store, State.DELAYED) == []


def test_newest_first_misses_no_job_that_died_with_purged_ones(store):
    register_worker(store)
    put(store, *"abcdefghijk")
    store.acknowledge(Q, "w1", list(map(OUTCOMES["bury"], take(store, want=20))))
    for job in Scan(store, [Q], [State.DEAD]).newest_dead(PAGE):
        assert store.purge(Q, State.DEAD, [job.id]) == 1
    assert listed(store, State.DEAD) == []


def test_cursor_does_not_follow_a_job_that_returns_to_the_back(store):
    register_worker(store)
    put(store, *"abcdefg")
    cursor = store.jobs(Q, State.PENDING, limit=3).cursor
    store.acknowledge(Q, "w1", list(map(OUTCOMES["bury"], take(store, want=4))))
    store.requeue(Q, ["d"])
    assert [job.id for job in store.jobs(Q, State.PENDING, cursor=cursor).jobs] == list("efgd")


def test_cursor_keeps_its_place_after_many_earlier_jobs_have_left(store, monkeypatch):
    monkeypatch.setattr("batchq.stores.redis.paging._SEARCH_SPAN", 4)
    ids = put(store, *(f"j{n}" for n in range(60)))
    cursor = store.jobs(Q, State.PENDING, limit=50).cursor
    store.cancel(Q, ids[5:40] + ids[49:52])
    assert [job.id for job in store.jobs(Q, State.PENDING, cursor=cursor).jobs] == ids[52:]


def test_cursors_of_earlier_releases_still_work(store):
    for ids, priority in (("ab", 1), ("cd", 0), ("ef", -1)):
        put(store, *(a_job(one, priority=priority) for one in ids))
    put(store, *(ordered_job(one, {"group": "acme"}, priority=-2) for one in "gh"))
    cursors = {"pending:3:0": "defgh"}
    if isinstance(store, RedisStore):
        cursors = {"0:1": "bcdefgh", "0:2": "cdefgh", "1:1": "defgh", "2:1": "fgh", "3:1": "h"}
    for cursor, rest in cursors.items():
        assert [job.id for job in listing(store, State.PENDING, cursor=cursor)] == list(rest)
