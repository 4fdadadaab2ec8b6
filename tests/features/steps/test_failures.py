"""A step of a durable job is retried before its handler sees the error. What the handler has acted on is final."""

import asyncio
import io
import json
import subprocess
import urllib.error
from decimal import Decimal
from http import HTTPMethod, HTTPStatus

import pytest

from batchq import Dead, JobTimeout, Retry, Snooze, State, current_job, fixed
from batchq.features.steps.failures import pack_failure, restore_failure


@pytest.fixture
def failing(calls):
    def failing(error, times=100, name="charge"):
        calls.append(name)
        if calls.count(name) <= times:
            raise error

    return failing


def with_refund(app, failing, note, error, times, **options):
    @app.job(durable=True, max_attempts=3, backoff=fixed(1), **options)
    def work():
        job = current_job()
        try:
            job.step("charge", failing, error, times)
        except Exception:
            job.step("refund", note, "refund")
            raise
        job.step("ship", note, "ship")

    return work.enqueue()


@pytest.mark.parametrize("error", [OSError(), Retry(), JobTimeout(), Snooze(1)], ids=repr)
def test_the_handler_does_not_see_a_failure_that_a_retry_cures(app, harness, failing, note, calls, error):
    with_refund(app, failing, note, error, 2)
    harness.run_for(60)
    assert calls == ["charge"] * 3 + ["ship"]


@pytest.mark.parametrize(
    ("error", "runs"), [(OSError(), 3), (Retry(), 3), (JobTimeout(), 3), (KeyError(), 1), (Dead(), 1)], ids=repr
)
def test_a_failure_that_the_handler_has_acted_on_is_final(app, harness, failing, note, calls, error, runs):
    ref = with_refund(app, failing, note, error, runs, dead_on=KeyError)
    assert len(harness.run_for(60)) == runs
    assert (ref.status(), ref.get().errors[0]["step"]) == (State.DEAD, "charge")
    app.requeue(ref.id)
    assert (len(harness.run_for(60)), ref.status(), calls) == (1, State.DEAD, ["charge"] * runs + ["refund"])
    app.restart(ref.id, "charge")
    harness.run_pending()
    assert calls[runs + 1 :] == ["charge", "ship"]


def test_a_requeue_runs_a_failure_that_was_not_caught(app, harness, failing, calls):
    ref = app.job(name="work", durable=True, max_attempts=2)(
        lambda: current_job().step("charge", failing, OSError(), 2)
    ).enqueue()
    harness.run_for(600)
    assert (ref.get().reason, [error["kind"] for error in ref.get().errors]) == ("max_attempts", ["OSError"] * 2)
    app.requeue(ref.id)
    harness.run_pending()
    assert (ref.status(), calls) == (None, ["charge"] * 3)


def test_gather_returns_only_the_last_error_of_a_step(app, harness, failing, calls):
    seen = []

    async def helper(name, times):
        return await current_job().astep(name, failing, OSError(name), times, name)

    @app.job(durable=True, max_attempts=3, backoff=fixed(1))
    async def work():
        seen.append(repr(await asyncio.gather(helper("a", 1), helper("b", 100), return_exceptions=True)))
        await current_job().astep("report", failing, OSError(), 1, "report")

    work.enqueue()
    harness.run_for(60)
    assert seen == ["[None, OSError('b')]"] * 2
    assert calls[-2:] == ["report", "report"]


class Declined(Exception):
    def __init__(self, amount, *, card):
        super().__init__(amount)
        self.limit, self.card = Decimal(5), card


def raised(function, *args):
    with pytest.raises(Exception, match=r".") as caught:
        function(*args)
    return caught.value


def from_pydantic():
    pydantic = pytest.importorskip("pydantic")

    class Order(pydantic.BaseModel):
        total: int

        @pydantic.field_validator("total")
        def positive(cls, total):
            raise ValueError("must be positive")

    return raised(Order.model_validate, {"total": 1})


def from_httpx():
    httpx = pytest.importorskip("httpx")
    return raised(httpx.Response(402, request=httpx.Request("POST", "https://pay.example")).raise_for_status)


def from_django():
    return pytest.importorskip("django.core.exceptions").ValidationError("too late", code="late")


@pytest.mark.parametrize(
    ("create", "read"),
    [
        (lambda: raised(open, "/missing/file"), lambda error: (error.errno, error.filename)),
        (lambda: raised(b"\xff".decode), lambda error: error.start),
        (lambda: raised(json.loads, "{"), lambda error: error.pos),
        (lambda: subprocess.CalledProcessError(3, ["ls"]), lambda error: error.returncode),
        (lambda: urllib.error.HTTPError("/", 429, "Slow down", {}, io.BytesIO()), lambda error: error.code),
        (lambda: urllib.error.URLError(TimeoutError("late")), lambda error: repr(error.reason)),
        (lambda: ExceptionGroup("both", [KeyError(1), OSError(2)]), lambda error: repr(error.exceptions)),
        (lambda: Declined(Decimal("1.50"), card=object()), lambda error: (error.args, error.limit)),
        (from_pydantic, lambda error: error.errors()[0]["msg"]),
        (from_httpx, lambda error: error.response.status_code),
        (from_django, lambda error: (error.code, error.messages)),
    ],
)
def test_a_saved_error_keeps_its_class_and_what_handlers_branch_on(create, read):
    data, is_exact = pack_failure(error := create())
    restored = restore_failure(json.loads(data))
    assert (type(restored), str(restored), read(restored), is_exact) == (type(error), str(error), read(error), True)


def test_the_first_run_warns_of_an_error_that_a_replay_cannot_rebuild(app, harness, failing, caplog):
    class Local(KeyError):
        pass

    @app.job(durable=True, max_attempts=1)
    def work():
        with pytest.raises(Local):
            current_job().step("charge", failing, Local())
        current_job().sleep("pause", 60)

    work.enqueue()
    harness.run_pending()
    assert "cannot rebuild the Local of step 'charge'" in caplog.text


@pytest.mark.parametrize("value", [HTTPStatus.GONE, HTTPMethod.PUT, {"codes": [HTTPStatus.GONE]}], ids=repr)
def test_a_restored_error_keeps_the_members_of_enums(value):
    error = ValueError(value)
    error.code = value
    restored = restore_failure(json.loads(pack_failure(error)[0]))
    assert repr([restored.code, *restored.args]) == repr([value, value])
