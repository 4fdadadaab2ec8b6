"""Saved steps in the test harness: replays, types, failures, limits and restarts."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import partial

import pydantic
import pytest

from batchq import ConfigError, Dead, ResultCode, State, current_job, fixed
from batchq.features.steps import attempt


@dataclass
class Payment:
    amount: Decimal
    days: tuple[date, ...]


def charge(amount: str) -> Payment:
    return Payment(Decimal(amount), (date(2026, 1, 31),))


class Declined(Exception):
    def __init__(self, code, *, card):
        super().__init__(f"declined: {code}")
        self.code, self.card = code, card


def decline():
    raise Declined(51, card=object())


def error_of(app, harness, function, **options):
    ref = app.job(max_attempts=1, **options)(function).enqueue()
    harness.run_for(60)
    assert ref.status() is State.DEAD
    return ref.get().errors[0]["error"]


def test_a_step_runs_once_and_a_repeated_name_is_numbered(app, harness, note, calls):
    @app.job(result=True)
    def work():
        return [current_job().step("page", note, n) for n in range(3)]

    harness.yield_at_checkpoints = True
    ref = work.enqueue()
    assert len(harness.run_pending()) == 3
    assert ref.result() == calls == [0, 1, 2]
    assert [(step.label, step.value) for step in app.steps(ref.id).steps] == [("page", 0), ("page#2", 1), ("page#3", 2)]


def test_results_have_their_types_and_are_equal_on_replays(app, harness):
    seen = []

    @app.job
    def work():
        job = current_job()
        seen.append(
            [job.step("a", charge, amount="1.50"), job.step("b", partial(charge, "2")), job.step("c", dict, n=1)]
        )
        job.sleep("pause", 1)

    work.enqueue()
    harness.run_for(2)
    assert seen == [[charge("1.50"), charge("2"), {"n": 1}]] * 2


def test_a_deployment_may_add_remove_and_reorder_steps(app, harness, note, calls):
    names = ["a", "b", "c"]

    @app.job(result=True)
    def work():
        values = [current_job().step(name, note, name) for name in names]
        current_job().sleep("pause", 1)
        return values

    ref = work.enqueue()
    harness.run_pending()
    names[:] = ["c", "new", "a"]
    assert (ref.result(), calls) == (["c", "new", "a"], ["a", "b", "c", "new"])


def test_a_failure_after_progress_starts_the_retry_policy_afresh(app, harness):
    failed, attempts = set(), []

    def flaky(n):
        if n not in failed or n == 10:
            failed.add(n)
            raise OSError(n)

    @app.job(max_attempts=2, backoff=lambda attempt, error: attempts.append(attempt) or 1)
    def work():
        for n in range(11):
            current_job().step("call", flaky, n)

    ref = work.enqueue()
    ran = harness.run_for(60)
    assert (ref.status(), len(app.steps(ref.id).steps)) == (State.DEAD, 10)
    assert attempts == [1] * 11 + [2]
    assert [one.outcome.is_last for one in ran] == [False] * 11 + [True]


def test_the_key_of_a_step_is_stable_until_a_restart(app, harness):
    keys = []

    def call():
        keys.append(current_job().step_key)
        if len(keys) == 2:
            raise OSError

    @app.job(result=True, backoff=fixed(1))
    def work():
        current_job().step("call", call)
        current_job().step("call", call)

    ref = work.enqueue()
    ref.result()
    work.enqueue().result()
    app.restart(ref.id, "call#2")
    ref.result()
    harness.advance(1)
    app.requeue(ref.id)
    ref.result()
    assert keys[1] == keys[2]
    assert (len(keys), len(set(map(uuid.UUID, keys)))) == (8, 7)


def test_a_caught_failure_is_raised_again_on_a_replay(app, harness, note, calls):
    seen = []

    def ship():
        calls.append("ship")
        decline()

    @app.job
    def work():
        job = current_job()
        try:
            job.step("ship", ship)
        except Declined as error:
            seen.append((str(error), error.code))
            job.step("refund", note, "refund")
        with pytest.raises(FileNotFoundError) as missing:
            job.step("read", open, "/missing/file")
        seen.append(missing.value.errno)
        job.sleep("pause", 1)

    work.enqueue()
    harness.run_for(2)
    assert (calls, seen) == (["ship", "refund"], [("declined: 51", 51), 2] * 2)


def test_a_retry_loop_in_the_handler_does_not_repeat_its_success(app, harness, calls):
    def flaky():
        calls.append("try")
        if len(calls) == 1:
            raise OSError

    @app.job
    def work():
        for _ in range(3):
            with suppress(OSError):
                current_job().step("send", flaky)
                break
        current_job().sleep("pause", 1)

    work.enqueue()
    harness.run_for(2)
    assert calls == ["try", "try"]


def test_the_limits_of_a_job_count_earlier_attempts(app, harness, note, calls, monkeypatch):
    monkeypatch.setattr(attempt, "MAX_STEPS", 5)
    monkeypatch.setattr(attempt, "MAX_STEPS_BYTES", 25)

    def many():
        while True:
            current_job().step("poll", note, 0)
            current_job().sleep("pause", 1)

    def large():
        while True:
            len(current_job().step("load", str, "x" * 10))

    harness.yield_at_checkpoints = True
    assert "'pause#3' would exceed the limit of 5" in error_of(app, harness, many)
    assert "'load#3' was used" in error_of(app, harness, large)
    assert calls == [0] * 3


class Product(pydantic.BaseModel):
    id: int
    note: str | None = None


@pytest.mark.parametrize("resumes", [False, True])
def test_notes_of_results_do_not_count_towards_the_limit_of_a_job(app, harness, monkeypatch, resumes):
    monkeypatch.setattr(attempt, "MAX_STEPS_BYTES", 100)

    def fetch() -> Product:
        return Product(id=1)

    @app.job(result=True)
    def load():
        return [sorted(current_job().step("fetch", fetch).model_fields_set) for _ in range(4)]

    harness.yield_at_checkpoints = resumes
    ref = load.enqueue()
    harness.run_pending()
    assert ref.result(0) == [["id"]] * 4


async def coroutine():
    pass


def in_threads():
    job = current_job()
    job.step("x", int)
    ThreadPoolExecutor().submit(job.step, "x", int).result()


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (lambda: current_job().step("", int), {}, "expected a name"),
        (lambda: current_job().wait_for("a\nb"), {}, "expected a name"),
        (lambda: current_job().step("x", 5), {}, "expected a function"),
        (lambda: current_job().sleep("x", "an hour"), {}, "expected seconds"),
        (lambda: current_job().step("x", coroutine), {}, "astep"),
        (lambda: current_job().step("x", current_job().sleep, "y", 1), {}, "cannot be nested"),
        (lambda: current_job().step_key, {}, "only inside"),
        (lambda: current_job().step("x", int), {"debounce": 1}, "debounced job cannot"),
        (lambda jobs: current_job().step("x", int), {"batch": 5}, "batch"),
        (in_threads, {}, "Give each its own name"),
    ],
)
def test_a_call_that_cannot_work_raises(app, harness, function, options, message):
    assert message in error_of(app, harness, function, name="work", **options)


def test_a_damaged_journal_stops_the_job_until_its_steps_are_discarded(app, harness, note, calls):
    @app.job(result=True)
    def work():
        current_job().step("a", note, "a")
        current_job().sleep("pause", 1)

    ref = work.enqueue()
    harness.run_pending()
    with harness.store._database.read() as db:
        db.execute("UPDATE journal_entry SET entry=x'00' WHERE position=1")
    harness.run_for(2)
    assert ("damaged" in ref.get().errors[0]["error"], app.steps(ref.id).is_damaged, calls) == (True, True, ["a"])
    app.requeue(ref.id, steps="discard")
    ref.result()
    assert calls == ["a", "a"]


@pytest.mark.parametrize(
    ("requeue", "expected"),
    [
        (lambda app, id: app.requeue(id), []),
        (lambda app, id: app.requeue(id, steps="discard"), ["a1", "b1", "c1"]),
        (lambda app, id: app.requeue(id, args=[2], steps="keep"), []),
        (lambda app, id: app.restart(id, "b"), ["b1", "c1"]),
        (lambda app, id: app.restart(id, from_step="c", args=[2]), ["c2"]),
    ],
)
def test_a_dead_job_continues_or_restarts(app, harness, note, calls, requeue, expected):
    @app.job
    def work(n):
        for name in "abc":
            current_job().step(name, note, f"{name}{n}")
        raise Dead

    ref = work.enqueue(1)
    assert app.requeue(ref.id, steps="discard") is ResultCode.REFUSED
    harness.run_pending()
    calls.clear()
    with pytest.raises(ConfigError, match="keep or discard"):
        app.requeue(ref.id, args=[2])
    with pytest.raises(ConfigError, match=r"no saved step 'd'.*'a', 'b', 'c'"):
        app.restart(ref.id, "d")
    assert requeue(app, ref.id) is ResultCode.OK
    assert (len(harness.run_pending()), calls) == (1, expected)


def generate():
    yield


async def agenerate():
    yield


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda job: job.step("charge", generate), "is a generator"),
        (lambda job: job.astep("charge", partial(agenerate)), "is a generator"),
        (lambda job: job.sleep("7d"), "job.sleep: missing a required argument: 'duration'"),
        (lambda job: job.asleep("7d"), "job.asleep: missing a required argument: 'duration'"),
        (lambda job: job.step(int), "job.step: missing a required argument: 'function'"),
        (lambda job: job.wait_for("approval", "7d"), "job.wait_for: too many positional arguments"),
        (lambda job: job.step(int, "7"), "expected a name"),
        (lambda job: job.wait_for("approval", timeout="soon"), "expected seconds"),
        (lambda job: job.sleep("rest", None), "expected seconds"),
        (lambda job: job.patched(""), "expected a name"),
    ],
)
def test_a_misuse_ends_the_job_at_once(app, harness, misuse, message):
    ref = app.job(name="work", durable=True)(lambda: misuse(current_job())).enqueue()
    harness.run_pending()
    assert (ref.status(), message in ref.get().errors[0]["error"]) == (State.DEAD, True)


def test_a_type_error_inside_a_step_is_retried(app, harness):
    ref = app.job(name="work", durable=True)(lambda: current_job().step("add", len, name="x")).enqueue()
    harness.run_pending()
    assert ref.status() is State.DELAYED
