"""Journals of durable steps: fenced entries, signals, suspensions, and their end with the job."""

import pytest

from batchq import ResultCode, State
from batchq.core.formats import steps
from batchq.core.formats.record import as_step, continued, handler_name, pack_row, parse_row, summarize, with_policy
from batchq.core.formats.steps import (
    CONTINUE,
    NEVER_MS,
    Continuation,
    NewSignal,
    NewSteps,
    Suspension,
    child_signal,
    new_signal,
    pack_entry,
    parse_entry,
)
from batchq.core.formats.workflows import child_batch
from batchq.features.workflows.forwarder import deliver_before_move, forward
from batchq.job import Completed, Edit, Snoozed
from batchq.spool import SpoolStore
from batchq.stores.fallback.migration import migrate
from batchq.stores.redis.store import RedisStore
from tests.support.operations import (
    OUTCOMES,
    Q,
    a_job,
    acknowledge_one,
    active,
    lost,
    put,
    put_in_state,
    read,
    recover,
    register_worker,
    retried,
    state_of,
    take,
)

CHILD_ID = "3f0021f8-fd79-42e7-96ce-57fa41f8cdfd"


@pytest.fixture
def store(store):
    register_worker(store)
    return store


def save(store, claim, *names, worker="w1", value=b"1"):
    entries = [pack_entry("step", value, name=name) for name in names]
    return store.append_steps(Q, claim.id, NewSteps(worker, claim.token, entries))


def send(store, name="go", key=None, id="a", value=None):
    return store.append_steps(Q, id, new_signal(name, value, key)).code


def journal(store, id="a", skip=0):
    fields = [parse_entry(entry)[1] for entry in store.steps(Q, id, skip).entries]
    return [one.get("name", one["kind"]) for one in fields]


def suspend(store, claim, *signals, until_ms=NEVER_MS, last_signal=""):
    return acknowledge_one(store, Snoozed(claim, 0, suspension=Suspension(until_ms, signals, last_signal)))


def test_entries_get_the_stores_time_and_only_the_newest_claim_adds_them(store, clock):
    first = active(store, "a")
    assert save(store, first, "x", "y") == (ResultCode.OK, 2, store.now_ms())
    assert parse_entry(store.steps(Q, "a").entries[1]) == (store.now_ms(), {"kind": "step", "name": "y"}, b"1")
    recover(store, "w1", [lost(claim, 1000) for claim in store.seal(Q, "w1").claims])
    clock.advance(2000)
    [second] = take(store, register_worker(store, "w2"))
    for claim, worker in [(first, "w1"), (first, "w2"), (second, "w1")]:
        assert save(store, claim, "stale", worker=worker).code is ResultCode.STALE
    assert save(store, second, "z", worker="w2").length == 3
    assert (journal(store), journal(store, skip=2), journal(store, skip=3)) == (["x", "y", "z"], ["z"], [])


def test_a_long_journal_is_read_and_deleted_whole(store, backend):
    claim = active(store, "a")
    names = [str(n) for n in range(1100)]
    save(store, claim, *names)
    save(store, claim, *"abcdef", value=b"1" * 250_000)
    assert journal(store) == [*names, *"abcdef"]
    acknowledge_one(store, Completed(claim))
    assert not backend.stored(store) & {"checkpoints", "journal", "journal_entry"}


@pytest.mark.parametrize("row", [pack_row("send", [1]), as_step(pack_row("send", ["x" * 2000], expires=True))])
def test_the_first_entry_gives_the_job_a_name_that_older_workers_do_not_know(store, row):
    claim = active(store, "a", row=row)
    assert not read(store, "a").has_steps
    for _ in range(2):
        save(store, claim, "x")
    acknowledge_one(store, OUTCOMES["release"](claim))
    [again] = take(store)
    before, after = parse_row(claim.row), parse_row(again.row)
    assert after == before | {"job": before["job"].replace("send", "send!durable")}
    assert (handler_name(after["job"]), read(store, "a").job, read(store, "a").has_steps) == ("send", "send", True)


def test_progress_starts_the_attempts_afresh(store):
    put(store, "a")
    for _ in range(2):
        acknowledge_one(store, retried(take(store)[0], cause="crashed", max_attempts=3))
        store.expedite(Q, ["a"])
    [claim] = take(store)
    save(store, claim, "x")
    assert acknowledge_one(store, retried(claim, cause="crashed", max_attempts=3)) is ResultCode.OK
    job = read(store, "a")
    assert (job.attempt, job.crashes, len(job.errors)) == (1, 1, 3)


def test_only_an_awaited_signal_resumes_a_job(store):
    claim = active(store, "a")
    save(store, claim, "x")
    suspend(store, claim, "go", "stop")
    assert (read(store, "a").waits_for, read(store, "a").attempt) == (("go", "stop"), 0)
    assert [send(store, name) for name in ("g", "going")] == [ResultCode.OK] * 2
    assert state_of(store, "a") is State.DELAYED
    send(store, "stop")
    assert (state_of(store, "a"), read(store, "a").waits_for) == (State.PENDING, None)
    assert store.stats(Q).lag_ms == 0
    acknowledge_one(store, retried(take(store)[0]))
    send(store, "go")
    assert (state_of(store, "a"), read(store, "a").waits_for) == (State.DELAYED, None)


def test_a_signal_does_not_shorten_a_delay_or_a_sleep(store, clock):
    claim = active(store, "a")
    save(store, claim, "x")
    send(store)
    suspend(store, claim, until_ms=store.now_ms() + 5000)
    put(store, a_job("b", delay_ms=5000))
    assert [send(store, id=id) for id in "ab"] == [ResultCode.OK] * 2
    assert (take(store), read(store, "a").waits_for, read(store, "b").waits_for) == ([], (), None)
    clock.advance(5001)
    store.promote(Q)
    assert {claim.id for claim in take(store, want=2)} == {"a", "b"}


def test_a_signal_that_the_worker_has_not_read_cancels_the_suspension(store):
    claim = active(store, "a")
    send(store, key="seen")
    send(store, key="unseen")
    suspend(store, claim, "go", last_signal=new_signal("go", None, "seen").key)
    [claim] = take(store)
    suspend(store, claim, "go", last_signal=new_signal("go", None, "unseen").key)
    assert take(store) == []


def test_a_key_is_accepted_once_for_each_name(store):
    claim = active(store, "a")
    assert [send(store, name, "k") for name in ("go", "go", "stop")] == ["ok", "known", "ok"]
    acknowledge_one(store, Completed(claim, b"1", 60_000))
    assert (send(store, "go", "k"), journal(store)) == (ResultCode.KNOWN, ["go", "stop"])


@pytest.mark.parametrize("state", [State.DEAD, State.COMPLETED])
def test_an_ended_or_unknown_job_gets_no_signal(store, backend, state):
    put_in_state(store, state)
    assert (send(store), send(store, id="b")) == (ResultCode.FINISHED, ResultCode.UNKNOWN)
    assert not backend.stored(store) & {"checkpoints", "journal", "journal_entry"}


@pytest.mark.parametrize("given", [False, True])
@pytest.mark.parametrize("ending", ["completed", "cancelled", "purged"])
def test_the_signal_keys_of_a_deleted_job_are_remembered_for_a_time(store, clock, given, ending):
    put(store, a_job("a", given=given))
    send(store, key="k")
    if ending == "cancelled":
        store.cancel(Q, ["a"])
    else:
        [claim] = take(store)
        acknowledge_one(store, Completed(claim) if ending == "completed" else OUTCOMES["bury"](claim))
        store.purge(Q, State.DEAD, ["a"])
    other = "finished" if given else "unknown"
    assert [send(store, key="k"), send(store, key="new"), send(store, "other", "k")] == ["known", other, other]
    clock.advance(86_400_001)
    store.promote(Q)
    assert send(store, key="k") is ResultCode.UNKNOWN


def test_only_an_id_from_a_caller_is_remembered_with_or_without_signals(store):
    put(store, a_job("a", given=True), "b", "c")
    send(store, id="c")
    store.cancel(Q, ["a", "b", "c"])
    assert (send(store), send(store, id="b")) == (ResultCode.FINISHED, ResultCode.UNKNOWN)
    assert store.enqueue(Q, [a_job("c", given=True)]).codes == [ResultCode.OK]


@pytest.mark.gate
def test_the_number_and_size_of_signals_are_limited(store):
    put(store, "a", "b")
    large = "x" * (steps.MAX_SIGNAL_BYTES - 100)
    assert [send(store, id="b", value=large) for _ in range(65)] == ["ok"] * 64 + ["refused"]
    assert [send(store) for _ in range(steps.MAX_SIGNALS + 1)] == ["ok"] * steps.MAX_SIGNALS + ["refused"]


def test_a_full_store_saves_steps_and_accepts_signals(store, backend):
    claim = active(store, "a")
    backend.set_full(True)
    assert save(store, claim, "x").code is ResultCode.OK
    assert suspend(store, claim, "go") is ResultCode.OK
    send(store)
    [claim] = take(store)
    assert suspend(store, claim, "go") is ResultCode.OK
    assert store.expedite(Q, ["a"]) == [ResultCode.OK]
    assert journal(store)[::2] == ["x", "run_now"]


def test_a_suspended_job_keeps_its_key_although_it_is_due_after_its_deadline(store):
    row = with_policy(pack_row("send", expires=True), {"key": "send k", "ttl": 60_000})
    claim = active(store, "a", row=row)
    save(store, claim, "x")
    suspend(store, claim, "go")
    assert store.enqueue(Q, [a_job("b", row=row)]).holders == {"b": "a"}


@pytest.mark.parametrize(
    ("outcome", "edit", "expected"),
    [
        (OUTCOMES["bury"], None, ["x"]),
        (OUTCOMES["bury"], Edit([2], restart=CONTINUE), ["x", "continue"]),
        (lambda claim: Completed(claim, b"1", 60_000), None, ["restart"]),
        (lambda claim: Completed(claim, b"1", 60_000), Edit(restart=CONTINUE), ["x", "continue"]),
    ],
)
def test_a_requeue_keeps_the_journal_of_a_dead_job(store, outcome, edit, expected):
    claim = active(store, "a")
    save(store, claim, "x")
    acknowledge_one(store, outcome(claim))
    assert store.requeue(Q, ["a"], edit and {"a": edit}).codes == [ResultCode.OK]
    assert (journal(store), read(store, "a").has_steps) == (expected, True)


def test_a_journal_is_deleted_with_its_job(store, backend):
    claims = [active(store, id) for id in "abcd"]
    for claim in claims:
        save(store, claim, "x")
        send(store, id=claim.id)
    acknowledge_one(store, Completed(claims[0]))
    acknowledge_one(store, OUTCOMES["bury"](claims[1]))
    suspend(store, claims[2])
    store.cancel(Q, ["c", "d"])
    assert suspend(store, claims[3], "go") is ResultCode.CANCELLED
    store.purge(Q, State.DEAD, ["b"])
    assert not backend.stored(store) & {"checkpoints", "journal", "journal_entry"}


def test_a_suspended_job_moves_to_redis_with_its_journal(tmp_path, redis_server, prefix):
    spool, redis = SpoolStore(tmp_path / "old"), RedisStore(redis_server.url, prefix=f"{prefix}-new")
    claim = active(spool, "a", register_worker(spool))
    save(spool, claim, "é")
    send(spool, "other", "k")
    suspend(spool, claim, "go", last_signal=new_signal("other", None, "k").key)
    entries = spool.steps(Q, "a").entries
    assert sum(migrate(spool, redis)) == 1
    assert (redis.steps(Q, "a").entries, spool.steps(Q, "a").entries) == (entries, [])
    assert (send(redis, "other", "k"), read(redis, "a").waits_for) == (ResultCode.KNOWN, ("go",))
    send(redis)
    assert state_of(redis, "a") is State.PENDING
    spool.close()
    redis.close()


@pytest.mark.parametrize("by", ["signal", "time", "expedite", "requeue"])
def test_a_resumed_job_counts_as_ready_since_it_resumed(store, clock, by):
    """Workers of every release compute a job's wait, and its grace for an unknown handler, from the row."""
    day_ms = 86_400_000
    row = with_policy(pack_row("send", expires=True), {"ttl": day_ms}) if by == "requeue" else pack_row("send")
    claim = active(store, "a", row=row)
    save(store, claim, "x")
    suspend(store, claim, "go", until_ms=store.now_ms() + day_ms if by == "time" else NEVER_MS)
    clock.advance(day_ms)
    if by == "requeue":
        store.expire(Q, ["a"])
    resume = {"signal": lambda: send(store), "time": lambda: store.promote(Q)}
    resume.get(by, lambda: getattr(store, by)(Q, ["a"]))()
    [claim] = take(store, register_worker(store, "w2"))
    assert (claim.ready_ms or summarize(claim.row).ready_ms) == summarize(claim.row).ready_ms == store.now_ms()


def test_expedite_can_leave_suspended_jobs_alone(store):
    claim = active(store, "a")
    save(store, claim, "x")
    suspend(store, claim)
    put(store, a_job("b", delay_ms=5000))
    assert store.expedite(Q, ["a", "b"], suspended=False) == [ResultCode.REFUSED, ResultCode.OK]
    assert (state_of(store, "a"), journal(store)) == (State.DELAYED, ["x"])


def test_expedite_can_restart_a_job_whether_or_not_it_is_suspended(store):
    for job_id, suspension in (("a", Suspension(NEVER_MS)), ("b", None)):
        save(store, claim := active(store, job_id), "x")
        acknowledge_one(store, Snoozed(claim, 5000, suspension=suspension))
    assert store.expedite(Q, ["a", "b"], restart=pack_entry("restart", step="x")) == [ResultCode.OK] * 2
    for job_id in "ab":
        assert state_of(store, job_id) is State.PENDING
        assert store.steps(Q, job_id).entries[-1].endswith(b'"step":"x"}\n')


def compensating(store, job_id="a"):
    claim = active(store, job_id)
    store.append_steps(Q, job_id, NewSteps("w1", claim.token, [pack_entry("step", b"1", name="x")], compensates=True))
    return claim


@pytest.mark.parametrize("is_suspended", [False, True])
def test_cancelling_a_job_that_compensates_adds_an_entry_and_resumes_it(store, is_suspended):
    claim = compensating(store)
    outcome = Snoozed(claim, 0, suspension=Suspension(NEVER_MS, length=1))
    if is_suspended:
        acknowledge_one(store, outcome)
    assert store.cancel(Q, ["a"]) == [ResultCode.MARKED]
    if not is_suspended:
        assert (store.get(Q, "a").cancel, acknowledge_one(store, outcome)) == (False, ResultCode.OK)
        store.promote(Q)
    assert (state_of(store, "a"), journal(store)) == (State.PENDING, ["x", ""])
    [claim] = take(store, "w1")
    assert acknowledge_one(store, Snoozed(claim, 0, is_cancelled=True)) is ResultCode.CANCELLED
    assert (store.get(Q, "a"), store.stats(Q).totals["cancelled"]) == (None, 1)


def test_the_end_of_a_child_is_not_limited_and_resumes_its_parent(store):
    end = NewSignal("child", "", pack_entry("signal", b"1", name="child", key=""))
    put(store, a_job("b", delay_ms=5000))
    assert [store.append_steps(Q, job_id, end).code for job_id in "bc"] == [ResultCode.OK, ResultCode.UNKNOWN]
    suspend(store, compensating(store), "child")
    codes = {store.append_steps(Q, "a", end).code for _ in range(3)}
    assert (codes, state_of(store, "a"), len(journal(store))) == ({ResultCode.OK}, State.PENDING, 4)


def test_a_continuation_replaces_the_row_and_the_journal_but_keeps_late_signals_and_keys(store, clock):
    claim = compensating(store)
    send(store, "read", key="first")
    send(store, "late")
    save(store, claim, "resent")
    row = continued(claim.row, b',"args":["\xc3\xa9"]}', has_tags=False)
    continuation = Continuation(row, [b"0 " + pack_entry("restart", name="new")], 2)
    assert acknowledge_one(store, Snoozed(claim, 0, continuation=continuation)) is ResultCode.OK
    job = store.get(Q, "a")
    assert (job.args, job.has_steps, job.waits_for, journal(store)) == (["\u00e9"], True, None, ["new", "late"])
    assert send(store, "read", key="first") is ResultCode.KNOWN
    assert store.cancel(Q, ["a"]) == [ResultCode.CANCELLED]


def test_a_job_that_is_cancelled_during_its_first_step_compensates_once_that_step_is_saved(store):
    claim = active(store, "a")
    assert store.cancel(Q, ["a"]) == [ResultCode.MARKED]
    new = NewSteps("w1", claim.token, [pack_entry("step", b"1", name="x")], compensates=True)
    assert [store.append_steps(Q, "a", new).length for _ in range(2)] == [2, 3]
    assert (journal(store), store.get(Q, "a").cancel) == (["x", "", "x"], False)
    assert acknowledge_one(store, Snoozed(claim, 0)) is ResultCode.OK


@pytest.mark.parametrize(("name", "expires"), [("go", True), (child_signal(Q, CHILD_ID), False)])
def test_a_wait_for_a_child_lifts_the_deadline(store, name, expires):
    suspend(store, active(store, "a", row=with_policy(pack_row("send", expires=True), {"ttl": 60_000})), name)
    store.expedite(Q, ["a"])
    assert (b"!expires" in take(store, "w1")[0].row) is expires


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_parent_that_moves_to_redis_gets_the_end_of_its_child(tmp_path, redis_server, prefix, has_ended):
    spool, redis = SpoolStore(tmp_path / "old"), RedisStore(redis_server.url, prefix=f"{prefix}-new")
    claim = active(spool, "a", register_worker(spool))
    save(spool, claim, "invoke")
    suspend(spool, claim, name := child_signal(Q, CHILD_ID))
    put(spool, a_job(CHILD_ID)._replace(batch=child_batch(Q, "a")))
    if has_ended:
        spool.cancel(Q, [CHILD_ID])
    deliver_before_move(spool, redis)
    assert sum(migrate(spool, redis)) == 2 - has_ended
    if not has_ended:
        assert journal(redis) == ["invoke"]
        redis.cancel(Q, [CHILD_ID])
        list(forward(redis, Q))
    assert (state_of(redis, "a"), journal(redis)) == (State.PENDING, ["invoke", name])
    spool.close()
    redis.close()
