"""The limiter and circuit breaker rules described in `batchq.core.gates`. `lua/include/gate.lua` mirrors them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from batchq.core.gates import (
    BEHIND_MS,
    CALLED_MS,
    CALLS,
    CLOSED,
    FALLBACK_MS,
    HEAD_MS,
    MOST_CALLS,
    OPEN,
    PROBING,
    Gate,
    Verdict,
    verdict_of,
    window_us,
)
from batchq.job import Claim, Outcome
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.limiter_storage import LimiterState, LimiterStorage, Permit


def room(storage: LimiterStorage, state: LimiterState) -> tuple[int, int]:
    """How many may pass now by the rate, and when the next may (0: now)."""
    if not state.count:
        return CALLS, 0
    window = window_us(state.period_ms)
    # Exclude the start of the window, or a job would be refused at the exact time that it was told to return.
    passed = storage.passed(state.name, storage.now_us - window + 1)
    left = state.count - len(passed)
    return left, 0 if left > 0 else -(-(passed[-left] + window) // 1000)


def _refusal(storage: LimiterStorage, state: LimiterState, place: int | None) -> int | None:
    """None: it may pass. Else when it may look again; 0: nobody knows."""
    if state.phase == OPEN and storage.now_ms < state.ends_ms:
        return state.ends_ms
    if state.phase == PROBING:
        return 0
    first = storage.first(state.name)
    if first is not None and (place is None or first.place < place):
        return 0
    if state.limit and state.busy >= state.limit:
        return 0
    left, next_ms = room(storage, state)
    return None if left > 0 else next_ms


def admit(storage: LimiterStorage, job_id: str, token: int, gates: Sequence[Gate], touched: set[str]) -> int | None:
    """None where the job passes all gates; else its fire-time: it waits. `tend` what is touched after a batch of these.

    Without gates: whoever asks knows of none any more, and where the job has waited for its turn nobody minds.
    """
    known = storage.permit(job_id)
    if known is not None and known.flag == "a" and known.token == token:
        return None
    place = known.place if known is not None and known.flag != "a" else None
    if known is not None and known.flag == "a":
        # The claim before was given back by somebody who did not know of its places.
        _release_all(storage, known.names, Verdict.NONE)
    elif known is not None and known.flag == "c":
        state = storage.state(known.at)
        state.called = max(0, state.called - 1)
        storage.put(state)
    elif known is not None and known.flag == "w":
        storage.wait_no_more(known.at, known.place)
    touched |= {gate.name for gate in gates}
    if not gates:
        if known is not None:
            storage.set_permit(job_id, None)
            if known.at:
                touched.add(known.at)
                _throw_open(storage, known.at)
        return None
    states = []
    for gate in gates:
        state = storage.state(gate.name)
        state.take_terms(gate)
        states.append(state)
    for state in states:
        again_ms = _refusal(storage, state, place)
        if again_ms is not None:
            return _park(storage, state, job_id, token, place, again_ms)
    for state in states:
        state.busy += 1
        if state.phase == OPEN:
            state.phase = PROBING
        if state.count:
            storage.note_passed(state.name, job_id, token)
        storage.put(state)
    storage.set_permit(job_id, Permit("a", token, 0, "", tuple(state.name for state in states)))
    return None


def _throw_open(storage: LimiterStorage, name: str) -> None:
    """Until somebody comes who has terms for it."""
    state = storage.state(name)
    state.take_terms(Gate(name))
    state.phase, state.ends_ms, state.failures = CLOSED, 0, 0
    storage.put(state)


def _park(
    storage: LimiterStorage, state: LimiterState, job_id: str, token: int, place: int | None, again_ms: int
) -> int:
    first = storage.first(state.name)
    if place is None:
        place = storage.new_place()
    is_first = first is None or place < first.place
    storage.wait(state.name, place, token, job_id)
    storage.set_permit(job_id, Permit("w", token, place, state.name))
    storage.put(state)
    if not is_first:
        return storage.now_ms + FALLBACK_MS
    return again_ms or storage.now_ms + HEAD_MS


def tend(storage: LimiterStorage, name: str) -> int:
    """Calls those that wait and may pass, and gives the first that has to wait for a time that time. Answers how many
    were called."""
    return _put_and_tend(storage, storage.state(name))


def _put_and_tend(storage: LimiterStorage, state: LimiterState) -> int:
    """Like `tend`, for a state that the caller has read and may have changed."""
    name, now, free, wait_ms = state.name, storage.now_ms, CALLS, 0
    if state.called and now - state.since_ms > CALLED_MS:
        state.called = 0
    if state.phase == OPEN:
        free, wait_ms = (1 - state.called, 0) if now >= state.ends_ms else (0, state.ends_ms)
    elif state.phase == PROBING:
        free = 0
    else:
        free -= state.called
    if state.limit:
        free = min(free, state.limit - state.busy - state.called)
    if free > 0:
        left, next_ms = room(storage, state)
        free = min(free, left - state.called) if state.count else free
        wait_ms = wait_ms or next_ms
    called: list[str] = []
    while len(called) < free and (first := storage.first(name)) is not None:
        storage.wait_no_more(name, first.place)
        called.append(first.id)
        known = storage.permit(first.id)
        if known is not None:
            storage.set_permit(first.id, known._replace(flag="c"))
    if called:
        state.called, state.since_ms = state.called + len(called), now
        storage.call(called)
    storage.put(state)
    if wait_ms and (first := storage.first(name)) is not None:
        storage.set_fire(first.id, wait_ms)
        if not state.called:
            # Should that one be cancelled, or late, the others are not forgotten.
            storage.visit(name, wait_ms + BEHIND_MS)
    return len(called)


def look_after(storage: LimiterStorage, limit: int) -> None:
    """Looks after some gates whose time has come, and forgets what is of no use any more. Called by sweeps."""
    calls = 0
    for name in sorted(storage.visits(limit)):
        if calls >= MOST_CALLS:
            # The next sweep goes on.
            return
        storage.visited(name)
        if not storage.is_there(name):
            storage.forget_passed(name)
            continue
        state = storage.state(name)
        nobody = not (state.busy or state.called) and storage.first(name) is None
        if nobody and state.visit_ms is not None and state.visit_ms <= storage.now_ms:
            state.phase, state.ends_ms, state.failures = CLOSED, 0, 0
            storage.put(state)
        calls += tend(storage, name)


def judge(storage: LimiterStorage, outcome: Outcome) -> int | None:
    """Before an attempt that went badly is settled. A fire-time where it is forgiven: a gate that it has passed is not
    closed any more, and there it waits again, behind the others. None: it is settled as it says, then it leaves."""
    claim = outcome.claim
    known = storage.permit(claim.id)
    if verdict_of(outcome) is not Verdict.BAD or known is None or (known.flag, known.token) != ("a", claim.token):
        return None
    shut: LimiterState | None = None
    for name in known.names:
        state = storage.state(name)
        if state.phase != CLOSED:
            if state.phase == PROBING:
                state.open(storage.now_ms)
            shut = shut or state
        elif state.threshold:
            state.failures += 1
            if state.failures >= state.threshold:
                state.open(storage.now_ms)
        storage.put(state)
    if shut is None:
        return None
    _release_all(storage, known.names, Verdict.NONE)
    return _park(storage, storage.state(shut.name), claim.id, claim.token, None, shut.ends_ms)


def release(storage: LimiterStorage, claim: Claim, verdict: Verdict) -> None:
    """After an attempt was settled, in whatever way. Does nothing where that claim holds no place."""
    known = storage.permit(claim.id)
    if known is None or (known.flag, known.token) != ("a", claim.token):
        return
    storage.set_permit(claim.id, None)
    _release_all(storage, known.names, verdict)


def gone(tx: QueueTransaction, ids: Iterable[str]) -> None:
    """Remove deleted jobs from the waiting lists. An admitted job's permit is released with its outcome instead."""
    storage = LimiterStorage(tx)
    if not storage.has_permits():
        return
    for job_id in ids:
        known = storage.permit(job_id)
        if known is not None and known.flag != "a":
            if known.flag == "w":
                storage.wait_no_more(known.at, known.place)
            storage.set_permit(job_id, None)


def _release_all(storage: LimiterStorage, names: Sequence[str], verdict: Verdict) -> None:
    for name in names:
        state = storage.state(name)
        state.busy = max(0, state.busy - 1)
        if verdict is Verdict.GOOD:
            state.failures = 0
            if state.phase == PROBING:
                state.phase, state.ends_ms = CLOSED, 0
        elif state.phase == PROBING and not state.busy:
            # The probe was cut off: the next may go at once.
            state.phase, state.ends_ms = OPEN, storage.now_ms
        _put_and_tend(storage, state)


def trip(storage: LimiterStorage, name: str, for_ms: int) -> None:
    """Opened by hand."""
    _switch(storage, name, OPEN, storage.now_ms + for_ms)


def mend(storage: LimiterStorage, name: str) -> None:
    """Closed by hand."""
    _switch(storage, name, CLOSED, 0)


def _switch(storage: LimiterStorage, name: str, phase: str, ends_ms: int) -> None:
    state = storage.state(name)
    state.phase, state.ends_ms, state.failures = phase, ends_ms, 0
    _put_and_tend(storage, state)
