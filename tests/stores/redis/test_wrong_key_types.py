"""A script that meets a key of the wrong type leaves the queue consistent, and can be repeated after the repair."""

from collections.abc import Callable
from typing import Any

import pytest

from batchq.core.formats import record
from batchq.core.formats.batch import NewBatch
from batchq.core.formats.states import ResultCode, State, unaccounted
from batchq.core.formats.steps import NEVER_MS, NewSignal, NewSteps, Suspension
from batchq.core.storage.gates import Admission, LimiterSpec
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

LIMITER = LimiterSpec("all", limit=9, rate=99, period_ms=3_600_000, threshold=9, reset_ms=3_600_000)
TRACE = f'Traceback (most recent call last):\n  File "/srv/app.py", line 1, in f\n    {"x" * 99}\nOSError: no\n'
ERROR = pack_error("OSError", "no", attempt=1, at_ms=1_767_225_600_000, trace=TRACE)
DAY_MS = 86_400_000
DEBOUNCED = {"unique": "k", "debounce_ms": DAY_MS, "ttl_ms": 2 * DAY_MS}

#: Runs the operation on a prepared store. The argument is True when the call is a retry.
Act = Callable[[bool], Any]
Case = Callable[[RedisStore], Act]


def jobs(**options: Any) -> list[NewJob]:
    """Return a job with a custom id and a batch plus a plain job, or three jobs in sequences."""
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


def claim_all(store: RedisStore, *, limited: bool = False, **options: Any) -> list[Claim]:
    put(store, **options)
    store.register(Q, "w1", LEASE_MS)
    claims = store.claim(Q, "w1", 2, 0).claims
    if limited:
        assert store.admit(Q, "w1", [Admission(claim, (LIMITER,)) for claim in claims]) == [ResultCode.OK] * 2
    return list(claims)


def acknowledging(make: Callable[[Claim], Outcome], *, cancelled: bool = False, **options: Any) -> Case:
    def prepare(store: RedisStore) -> Act:
        claims = claim_all(store, **options)
        if cancelled:
            store.cancel(Q, ["a"])
        return lambda again: store.acknowledge(Q, "w1", list(map(make, claims)), again=again, on_dead=True)

    return prepare


def admitting(store: RedisStore) -> Act:
    admissions = [Admission(claim, (LimiterSpec("one", limit=1),)) for claim in claim_all(store)]
    return lambda again: store.admit(Q, "w1", admissions, again=again)


def enqueuing(**options: Any) -> Case:
    """The retry uses the same idempotency key as the first call."""

    def prepare(store: RedisStore) -> Act:
        store.begin(Q, NewBatch("letters"))
        return lambda again: store.enqueue(Q, jobs(**options), IdempotencyKey("stream", 1))

    return prepare


def migrating(store: RedisStore) -> Act:
    row = b'{"t":5,"job":"send"}'
    carried = CarriedCounters(2, 1, errors=ERROR, checkpoint=b"1 2 w0\n{}")
    moved = [
        NewJob("a", row, 3, given=True, carried=carried),
        NewJob("b", row, delay_ms=DAY_MS, carried=CarriedCounters()),
    ]
    return lambda again: store.enqueue(Q, moved, IdempotencyKey("stream", 1))


def debouncing(store: RedisStore) -> Act:
    store.enqueue(Q, [with_policy(NewJob("a", pack_row("send")), **DEBOUNCED)])
    calls = [with_policy(NewJob(key, pack_row("send")), **DEBOUNCED | {"unique": key}) for key in ("k", "b")]
    return lambda again: store.enqueue(Q, calls, IdempotencyKey("stream", 1))


def expiring(store: RedisStore) -> Act:
    store.begin(Q, NewBatch("letters"))
    store.enqueue(Q, [with_policy(job, deadline_ms=1) for job in jobs()])
    return lambda again: store.expire(Q, ["a", "b"], on_dead=True)


def promoting(store: RedisStore) -> Act:
    claims = claim_all(store, priority=3)
    store.admit(Q, "w1", [Admission(claim, (LimiterSpec("one", rate=1, period_ms=1),)) for claim in claims])
    store.acknowledge(Q, "w1", [Retried(claims[0], 0, 5, ERROR)])
    return lambda again: store.promote(Q)


def changing_state(verb: str, state: State, **options: Any) -> Case:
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


def appending_steps(*, is_signal: bool) -> Case:
    def prepare(store: RedisStore) -> Act:
        claim = claim_all(store)[0]
        if not is_signal:
            return lambda again: store.append_steps(Q, "a", NewSteps("w1", claim.token, [b"step"]))
        store.append_steps(Q, "a", NewSteps("w1", claim.token, [b"wait"]))
        store.acknowledge(Q, "w1", [OUTCOMES["suspend"](claim)])
        return lambda again: store.append_steps(Q, "a", NewSignal("go", "0" * 16, b"signal"))

    return prepare


def closing_batch(store: RedisStore) -> Act:
    store.begin(Q, NewBatch("letters", on_complete=b'"job":"send","args":[{"batch":"letters"'))
    return lambda again: store.close_batch(Q, "letters")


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
    "suspend": lambda claim: Snoozed(claim, 0, suspension=Suspension(NEVER_MS, ("go",))),
    "release": lambda claim: Released(claim, ERROR),
    "lose": lambda claim: Lost(claim, DAY_MS, 10, ERROR),
}
#: Maps a test id to its script and its case.
CASES: dict[str, tuple[str, Case]] = {
    "enqueue": ("enqueue", enqueuing()),
    "enqueue by priority": ("enqueue", enqueuing(priority=3)),
    "enqueue for later": ("enqueue", enqueuing(delay_ms=DAY_MS)),
    "enqueue in order": ("enqueue", enqueuing(ordered=True)),
    "enqueue with history": ("enqueue", migrating),
    "enqueue with a debounce": ("enqueue", debouncing),
    "save steps": ("save_steps", appending_steps(is_signal=False)),
    "signal": ("signal", appending_steps(is_signal=True)),
    "abandon": ("abandon", abandoning),
    "admit": ("admit", admitting),
    "close_batch": ("close_batch", closing_batch),
    "expire": ("expire", expiring),
    "promote": ("promote", promoting),
}
for name, make in OUTCOMES.items():
    CASES |= {
        name: ("acknowledge", acknowledging(make)),
        f"{name} by priority": ("acknowledge", acknowledging(make, priority=3)),
        f"{name} in order": ("acknowledge", acknowledging(make, ordered=True)),
        f"{name} with a cancellation request": ("acknowledge", acknowledging(make, cancelled=True)),
        f"{name} with limiters": (
            "acknowledge",
            acknowledging(make, limited=True, policy={"unique": "k", "ttl_ms": DAY_MS}),
        ),
    }
for state in (State.PENDING, State.DELAYED, State.DEAD, State.COMPLETED):
    options = {"delay_ms": DAY_MS} if state is State.DELAYED else {}
    CASES[f"purge {state}"] = ("purge", changing_state("purge", state, **options))
    for verb in ("purge", "cancel", "requeue"):
        CASES[f"{verb} {state} in order"] = (verb, changing_state(verb, state, ordered=True, **options))
    CASES[f"cancel {state}"] = ("cancel", changing_state("cancel", state, **options))
    CASES[f"requeue {state}"] = ("requeue", changing_state("requeue", state, **options))
CASES["cancel active"] = ("cancel", changing_state("cancel", State.ACTIVE))
CASES["cancel by priority"] = ("cancel", changing_state("cancel", State.PENDING, priority=3))
CASES["requeue by priority"] = ("requeue", changing_state("requeue", State.DEAD, priority=3))


def is_slow(name: str) -> bool:
    """Acknowledgements have the most keys, so the gate runs only one outcome with each option."""
    outcome, _, option = name.partition(" ")
    return bool(option) and outcome in OUTCOMES.keys() - {"retry"}


@pytest.mark.gate
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.slow if is_slow(name) else ()) for name in CASES]
)
def test_key_of_the_wrong_type_leaves_no_operation_half_done(redis_server: Server, prefix: str, name: str) -> None:
    script, case = CASES[name]
    client = redis_server.client
    for n, key in enumerate(load(script).keys):
        if key in ("mark", "duplicates"):
            continue  # Scripts overwrite these keys, whatever their type.
        store = RedisStore(redis_server.url, prefix=f"{prefix}-{n}")
        act = case(store)
        full_key = f"{prefix}-{n}:{{{Q}}}:{key}" + (":w1" if key == "active" else "")
        existed = bool(client.exists(full_key))
        if existed:
            client.rename(full_key, f"{full_key}-kept")
        client.set(full_key, "not ours")
        message = ""
        try:
            act(False)
        except StoreCorrupt as error:
            message = str(error)
        client.delete(full_key)
        if existed:
            client.rename(f"{full_key}-kept", full_key)
        assert not message or full_key in message
        act(True)
        stats = store.stats(Q)
        stored = [id for state in State if state is not State.CANCELLED for id in listed(store, state)]
        assert client.hlen(f"{prefix}-{n}:{{{Q}}}:rows") == len(stored) == len(set(stored)), (key, stored)
        assert unaccounted(stats.counts, stats.totals) == 0, (key, stats)
        if script == "enqueue":
            assert sorted(stored)[:2] == ["a", "b"], key
        store.close()
