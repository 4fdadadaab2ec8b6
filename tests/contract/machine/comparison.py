"""Compares everything that a store reports about its queue with the model."""

from collections import Counter

from batchq.core.formats.states import COUNTED, TOTALS, unaccounted
from tests.contract.machine.limiters import IDLE
from tests.contract.machine.turns import lines_of
from tests.support.operations import Q, pages


def compare(store, model):
    """Assert that the store matches the model, and consume its workflow events."""
    stats = store.stats(Q)
    assert unaccounted(stats.counts, stats.totals) == 0
    assert stats.totals | {"forwarded": 0} == {name: model.totals[name] for name in TOTALS}
    assert stats.counts == {state: len(model.in_state(state)) for state in COUNTED}
    assert (stats.paused, stats.dead_calls) == (model.is_paused, len(model.dead_calls) + len(model.dead_callers))
    assert {worker: "ok" if end else "sealed" for worker, end in store.leases(Q).ends.items()} == model.leases
    listed = store.gates(Q)
    limiters = {limiter.name: (limiter.busy, limiter.waiting, limiter.phase, limiter.failures) for limiter in listed}
    assert {limiter.name: limiter.pace for limiter in listed if limiter.pace} == model.limiters.paces()
    assert {name: state for name, state in limiters.items() if state != IDLE} == model.limiters.states()
    assert stats.limited == sum(waiting for _, waiting, _, _ in limiters.values())
    jobs = {job.id: job for state in COUNTED if stats.counts[state] for job in pages(store, state)}
    assert jobs.keys() == model.jobs.keys()
    for job_id, job in jobs.items():
        assert stored_facts(job) == predicted_facts(model.jobs[job_id])
    pending = [model.jobs[job.id] for job in jobs.values() if job.state == "pending"]
    assert lines_of(pending) == lines_of(model.pending)
    assert (stats.blocked, stats.halted) == (len(model.blocked()), len(model.halted()))
    delayed = [job for job in jobs.values() if model.jobs[job.id] in model.due_order()]
    assert [(job.id, job.since_ms) for job in delayed] == [(job.id, job.due_ms) for job in model.due_order()]
    for found in store.batches(Q):
        batch = model.batches[found.id]
        assert not batch.is_deleted
        counts = Counter({name: getattr(found, name) for name in ("total", "completed", "dead", "cancelled")})
        assert (counts, found.closed) == (batch.counts, batch.is_closed)
        assert (found.ended_ms is None) == (batch.unfinished > 0)
    entries = store.workflows().poll(Q).entries
    assert [entry.text.decode().partition(" ")[2] for entry in entries] == model.workflow_events
    if entries:
        store.workflows().remove(Q, entries)
        model.workflow_events.clear()


def stored_facts(job):
    return {
        **{name: getattr(job, name) for name in _SAME_NAMES},
        "call": job.args[0] if isinstance(job.args[0], int) else None,
        "token": job.attempts,
        "is_cancelled": job.cancel,
        "is_blocked": job.blocked,
        "result": job.result,
        "timeout": job.timeout_ms and job.timeout_ms // 1000,
        "errors": list(map(_error_facts, job.errors)),
    }


def predicted_facts(job):
    return {
        **{name: getattr(job, name) for name in (*_SAME_NAMES, "token", "is_cancelled", "is_blocked")},
        "call": job.call and job.call.number,
        "result": job.result if job.state == "completed" else None,
        "timeout": job.call and job.call.options.get("timeout"),
        "errors": list(map(_error_facts, job.errors)),
    }


_SAME_NAMES = (
    *("id", "state", "priority", "batch", "enqueued_ms", "deadline_ms"),
    *("worker", "forgiven", "crashes", "lost", "reason", "cursor", "kwargs"),
)


def _error_facts(error):
    return error["kind"] if error["kind"] in ("Expired", "CircuitOpen") else error
