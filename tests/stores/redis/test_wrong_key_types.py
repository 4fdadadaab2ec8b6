"""Keys of another type, somebody's slip: what a script was about to do is done whole once that is mended, or was."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from batchq.core import record
from batchq.core.batch import NewBatch
from batchq.core.gates import Admission, Gate
from batchq.core.states import ResultCode, State, unaccounted
from batchq.errors import StoreCorrupt
from batchq.job import (
    Buried,
    CarriedCounters,
    Claim,
    Completed,
    IdempotencyKey,
    Lost,
    NewJob,
    Outcome,
    Released,
    Retried,
    Snoozed,
    pack_error,
    pack_row,
)
from batchq.stores.redis.scripts import load
from batchq.stores.redis.store import RedisStore
from tests.contract.policies import with_policy
from tests.support.operations import LEASE_MS, Q, listed
from tests.support.servers import Server

GATE = Gate("all", limit=9, rate=99, period_ms=3_600_000, threshold=9, reset_ms=3_600_000)
TRACE = f'Traceback (most recent call last):\n  File "/srv/app.py", line 1, in f\n    {"x" * 99}\nOSError: no\n'
ERROR = pack_error("OSError", "no", attempt=1, at_ms=1_767_225_600_000, trace=TRACE)
DAY_MS = 86_400_000
DEBOUNCED = {"unique": "k", "debounce_ms": DAY_MS, "ttl_ms": 2 * DAY_MS}

#: What is done with a store that a case has made ready; True: a second time.
Act = Callable[[bool], Any]
Case = Callable[[RedisStore], Act]


def jobs(**options: Any) -> list[NewJob]:
    """One with all there is, one with little."""
    if options.pop("ordered", False):
        policy = {"group": "g", "sequence": "a", "halt": True}
        rows = [record.with_policy(pack_row("send"), policy | {"sequence": name}) for name in "aba"]
        return [NewJob(job_id, row, **options) for job_id, row in zip("abc", rows, strict=True)]
    policy = options.pop("policy", {})
    first = NewJob("a", pack_row("send"), given=True, batch="letters", **options)
    return [
        with_policy(first, **policy) if policy else first,
        NewJob("b", pack_row("send"), **options),
    ]


def put(store: RedisStore, **options: Any) -> None:
    store.begin(Q, NewBatch("letters"))
    store.enqueue(Q, jobs(**options), IdempotencyKey("before", 1))


def claim_all(store: RedisStore, *, gated: bool = False, **options: Any) -> list[Claim]:
    put(store, **options)
    store.register(Q, "w1", LEASE_MS)
    claims = store.claim(Q, "w1", 2, 0).claims
    if gated:
        assert store.admit(Q, "w1", [Admission(claim, (GATE,)) for claim in claims]) == [ResultCode.OK] * 2
    return list(claims)


def settling(make: Callable[[Claim], Outcome], *, marked: bool = False, **options: Any) -> Case:
    def prepare(store: RedisStore) -> Act:
        claims = claim_all(store, **options)
        if marked:
            store.cancel(Q, ["a"])
        return lambda again: store.acknowledge(Q, "w1", list(map(make, claims)), again=again, on_dead=True)

    return prepare


def admitting(store: RedisStore) -> Act:
    asked = [Admission(claim, (Gate("one", limit=1),)) for claim in claim_all(store)]
    return lambda again: store.admit(Q, "w1", asked, again=again)


def enqueuing(**options: Any) -> Case:
    """The second time as the first: under the same mark."""

    def prepare(store: RedisStore) -> Act:
        store.begin(Q, NewBatch("letters"))
        return lambda again: store.enqueue(Q, jobs(**options), IdempotencyKey("lane", 1))

    return prepare


def adopting(store: RedisStore) -> Act:
    row = b'{"t":5,"job":"send"}'
    history = CarriedCounters(2, 1, errors=ERROR, checkpoint=b"1 2 w0\n{}")
    moved = [
        NewJob("a", row, 3, given=True, history=history),
        NewJob("b", row, delay_ms=DAY_MS, history=CarriedCounters()),
    ]
    return lambda again: store.enqueue(Q, moved, IdempotencyKey("lane", 1))


def debouncing(store: RedisStore) -> Act:
    store.enqueue(Q, [with_policy(NewJob("a", pack_row("send")), **DEBOUNCED)])
    calls = [with_policy(NewJob(key, pack_row("send")), **DEBOUNCED | {"unique": key}) for key in ("k", "b")]
    return lambda again: store.enqueue(Q, calls, IdempotencyKey("lane", 1))


def expiring(store: RedisStore) -> Act:
    store.begin(Q, NewBatch("letters"))
    store.enqueue(Q, [with_policy(job, deadline_ms=1) for job in jobs()])
    return lambda again: store.expire(Q, ["a", "b"], on_dead=True)


def promoting(store: RedisStore) -> Act:
    claims = claim_all(store, priority=3)
    store.admit(Q, "w1", [Admission(claim, (Gate("one", rate=1, period_ms=1),)) for claim in claims])
    store.acknowledge(Q, "w1", [Retried(claims[0], 0, 5, ERROR)])
    return lambda again: store.promote(Q)


def moving(verb: str, state: State, **options: Any) -> Case:
    def prepare(store: RedisStore) -> Act:
        if state in (State.PENDING, State.DELAYED):
            put(store, **options)
        else:
            claims = claim_all(store, **options)
            if state is State.DEAD:
                store.acknowledge(Q, "w1", [Buried(claim, "buried", ERROR) for claim in claims])
            elif state is State.COMPLETED:
                store.acknowledge(Q, "w1", [Completed(claim, b"17", DAY_MS) for claim in claims])
        if verb == "purge":
            return lambda again: store.purge(Q, state, ["a", "b"])
        return lambda again: getattr(store, verb)(Q, ["a", "b"])

    return prepare


def concluding(store: RedisStore) -> Act:
    store.begin(Q, NewBatch("letters", on_complete=b'"job":"send","args":[{"batch":"letters"'))
    return lambda again: store.conclude(Q, "letters")


def abandoning(store: RedisStore) -> Act:
    store.begin(Q, NewBatch("letters", lease_ms=DAY_MS))
    return lambda again: store.abandon(Q, "letters")


OUTCOMES: dict[str, Callable[[Claim], Outcome]] = {
    "complete": Completed,
    "keep": lambda claim: Completed(claim, b"17", DAY_MS),
    "retry": lambda claim: Retried(claim, DAY_MS, 5, ERROR),
    "die": lambda claim: Retried(claim, DAY_MS, 1, ERROR),
    "bury": lambda claim: Buried(claim, "buried", ERROR),
    "snooze": lambda claim: Snoozed(claim, DAY_MS),
    "release": lambda claim: Released(claim, ERROR),
    "lose": lambda claim: Lost(claim, DAY_MS, 10, ERROR),
}
#: Name -> the script, and the case.
CASES: dict[str, tuple[str, Case]] = {
    "enqueue": ("enqueue", enqueuing()),
    "enqueue by priority": ("enqueue", enqueuing(priority=3)),
    "enqueue for later": ("enqueue", enqueuing(delay_ms=DAY_MS)),
    "enqueue in order": ("enqueue", enqueuing(ordered=True)),
    "enqueue with history": ("enqueue", adopting),
    "enqueue with a debounce": ("enqueue", debouncing),
    "abandon": ("abandon", abandoning),
    "admit": ("admit", admitting),
    "conclude": ("conclude", concluding),
    "expire": ("expire", expiring),
    "promote": ("promote", promoting),
}
for name, make in OUTCOMES.items():
    CASES |= {
        name: ("acknowledge", settling(make)),
        f"{name} by priority": ("acknowledge", settling(make, priority=3)),
        f"{name} in order": ("acknowledge", settling(make, ordered=True)),
        f"{name} of a marked one": ("acknowledge", settling(make, marked=True)),
        f"{name} at gates": ("acknowledge", settling(make, gated=True, policy={"unique": "k", "ttl_ms": DAY_MS})),
    }
for state in (State.PENDING, State.DELAYED, State.DEAD, State.COMPLETED):
    options = {"delay_ms": DAY_MS} if state is State.DELAYED else {}
    CASES[f"purge {state}"] = ("purge", moving("purge", state, **options))
    for verb in ("purge", "cancel", "requeue"):
        CASES[f"{verb} {state} in order"] = (verb, moving(verb, state, ordered=True, **options))
    CASES[f"cancel {state}"] = ("cancel", moving("cancel", state, **options))
    CASES[f"requeue {state}"] = ("requeue", moving("requeue", state, **options))
CASES["cancel active"] = ("cancel", moving("cancel", State.ACTIVE))
CASES["cancel by priority"] = ("cancel", moving("cancel", State.PENDING, priority=3))
CASES["requeue by priority"] = ("requeue", moving("requeue", State.DEAD, priority=3))


@pytest.mark.parametrize("name", CASES)
def test_no_move_is_half_done(redis_server: Server, prefix: str, name: str) -> None:
    """One key after the other, all that the script declares. Each job stands in one list, and the law holds."""
    script, case = CASES[name]
    client = redis_server.client
    for n, key in enumerate(load(script).keys):
        if key in ("mark", "duplicates"):
            continue  # What stands there is overwritten.
        store = RedisStore(redis_server.url, prefix=f"{prefix}-{n}", patience_s=30)
        act = case(store)
        mine = f"{prefix}-{n}:{{{Q}}}:{key}" + (":w1" if key == "active" else "")
        had = bool(client.exists(mine))
        if had:
            client.rename(mine, f"{mine}-kept")
        client.set(mine, "not ours")
        told = ""
        try:
            act(False)
        except StoreCorrupt as error:
            told = str(error)
        client.delete(mine)
        if had:
            client.rename(f"{mine}-kept", mine)
        assert not told or mine in told
        act(True)
        stats = store.stats(Q)
        stand = [id for state in State if state is not State.CANCELLED for id in listed(store, state)]
        assert client.hlen(f"{prefix}-{n}:{{{Q}}}:rows") == len(stand) == len(set(stand)), (key, stand)
        assert unaccounted(stats.counts, stats.totals) == 0, (key, stats)
        if script == "enqueue":
            assert sorted(stand)[:2] == ["a", "b"], key
        store.close()
