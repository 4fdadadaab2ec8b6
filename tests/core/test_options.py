"""The table of job options: public signatures, stored rows and refused combinations."""

import inspect
import re
from contextvars import ContextVar
from datetime import UTC, datetime
from pathlib import Path

import pytest

from batchq import App, Call, ConfigError, Middleware
from batchq.core.handlers.options import OPTIONS, JobOptions
from batchq.core.jobs.envelope import parse_envelope

LATER = datetime(2035, 1, 2, 3, 4, 5, 678900, tzinfo=UTC)


def anything(*args, **kwargs):
    pass


def typed(at: datetime, n: int = 0):
    pass


class Metadata(Middleware):
    def before_enqueue(self, job):
        job.metadata["tenant"] = "ä"


# Name -> (handler options, call options).
CALLS = {
    "plain": ({}, {}),
    "handler_options": ({"max_attempts": 3, "timeout": 9, "result": True, "queue": "mail"}, {}),
    "call_options": ({}, {"max_attempts": 3, "timeout": 1.5, "result": 60, "priority": -7, "delay": 0.0015}),
    "result_setting": ({}, {"result": True, "at": LATER}),
    "result_off": ({"result": True}, {"result": False}),
    "unique": ({"unique": True}, {}),
    "unique_key": ({"unique": "user 7", "unique_until": "start"}, {"max_attempts": 1}),
    "unique_digest": ({"unique": lambda *args, **kwargs: "ä"}, {}),
    "unique_off": ({"debounce": 2, "expires": 60}, {"unique": False}),
    "debounce": ({"debounce": 2}, {}),
    "max_wait": ({"debounce": 2, "unique": "k"}, {"max_wait": 3, "expires": 10}),
    "deadline": ({"expires": 5}, {"expires": LATER, "timeout": 1}),
    "expires_off": ({"expires": 5}, {"expires": False}),
}
ENVELOPES = {
    "bare": {},
    "own": {"args": [1], "kwargs": {"a": None}, "max": 2, "timeout": 3000, "keep": 0, "priority": 4, "delay": 0.0015},
    "aliases": {"max_attempts": 9, "delay_ms": 5, "queue": "mail", "metadata": {"a": 1}, "typed": [0]},
    "iso_time": {"at": "2035-01-02T03:04:05.6789+01:00", "deadline_ms": 2_100_000_000_000},
    "policy": {"unique": "k", "debounce": 1.5, "max_wait": 9, "expires": 60, "args": [{"b": 1, "a": 2}]},
    "until": {"unique": True, "unique_until": "start", "fire_ms": 77},
}


def stored_jobs():
    """Yield one line for each way to build a job. data/rows-0.2.0.txt is this function's output under 0.2.0."""

    def line(name, queue, job):
        return f"{name} {queue} {job.priority} {job.delay_ms} {job.fire_ms} {job.row.decode()}"

    app = App("memory:")
    for name, (handler_options, options) in CALLS.items():
        call = app.job(name=name, **handler_options)(anything).options(**options)
        yield line(name, call.queue, call._new_job((1, "ä"), {"b": {"y": 2, "x": 1}}, None))
    for name, envelope in ENVELOPES.items():
        yield line(name, *parse_envelope({"job": name} | envelope, JobOptions(), now_ms=0, max_payload=999))
    call = app.job(typed).options(expires=60, timeout=2)
    app.schedule(call, every=60, args=[LATER])
    yield f"schedule {app.registry.schedules['typed'].row}"
    app.add_middleware(Metadata())
    yield line("typed", call.queue, call.options(unique=True)._new_job((LATER,), {"n": 1}, None))
    yield line("step", call.queue, call._reporting_job((LATER,), {}))
    yield f"callback {app.call('done').options(max_attempts=2).callback_head('on_complete', 'id', 'name').decode()}"


def test_serialized_jobs_equal_those_of_0_2_0_apart_from_the_names():
    recorded = Path(__file__).with_name("data") / "rows-0.2.0.txt"
    lines = [line.replace(',"names":"at n"', "") for line in stored_jobs()]
    # The key of a call with a keyword that could be positional is now that of the positional call.
    respelled = recorded.read_text("utf-8").replace(
        "#1c22448b3afebef4797bfa12544c95d2", "#84584ec3979a32fa1b0bcb5896f72893"
    )
    assert lines == respelled.splitlines()


def keywords(function):
    return {one.name for one in inspect.signature(function).parameters.values() if one.kind is one.KEYWORD_ONLY}


def test_signatures_and_the_manual_list_the_options_of_the_table():
    assert keywords(App.enqueue) == keywords(Call.options)
    assert keywords(App.job) - {"name"} | keywords(Call.options) == set(OPTIONS)
    page = (Path(__file__).parents[2] / "docs/reference/options.md").read_text("utf-8")
    first_cells = " ".join(re.findall(r"^\| ([^|]*)", page.partition("## Combinations")[0], re.MULTILINE))
    assert set(re.findall(r"`(\w+)`", first_cells)) == {*OPTIONS, "name"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"key": str}, "requires a rate"),
        ({"linger": 1}, "only to batch handlers"),
        ({"bisect": True}, "only to batch handlers"),
        ({"batch": 5, "validate": True}, "needs signature="),
        ({"offline": True, "result": True}, "only be stored on the server"),
        ({"offline": True, "expires": 5}, "need the server"),
    ],
)
def test_conflicting_handler_options_are_refused(options, message):
    with pytest.raises(ConfigError, match=f"handler 'anything'.*{message}"):
        App("memory:").job(**options)(anything)


@pytest.mark.parametrize(
    ("options", "refused_in"),
    [
        ({"job_id": "x"}, {"step", "schedule", "callback"}),
        ({"unique": True}, {"step", "schedule", "callback"}),
        ({"delay": 5}, {"schedule", "callback"}),
        ({"at": LATER}, {"schedule", "callback"}),
        ({"expires": LATER}, {"schedule", "callback"}),
        ({"expires": 5}, {"callback"}),
        ({"priority": 5}, {"callback"}),
        ({"when_full": "raise"}, {"schedule"}),
        ({"queue": "mail", "max_attempts": 2, "timeout": 1, "result": True}, set()),
    ],
)
def test_steps_schedules_and_callbacks_refuse_options_that_they_cannot_use(options, refused_in):
    app = App("memory:")
    call = app.job(anything).options(**options)
    uses = {
        "step": lambda: app.workflow().add(call),
        "schedule": lambda: app.schedule(call, every=60),
        "callback": lambda: app.batch(on_complete=call),
    }
    for use, create in uses.items():
        if use in refused_in:
            with pytest.raises(ConfigError):
                create()
        else:
            create()


def test_turning_off_a_debounce_is_recorded():
    call = App("memory:").job(debounce=5)(anything).options(debounce=False)
    policy = call.options(expires=9)._options.policy
    assert (policy.immediate, policy.debounce_ms, policy.unique) == (True, 0, True)
    assert not call.options(debounce=1)._options.policy.immediate
    assert call.options(unique=False)._options.policy is None


def test_middleware_scopes_unique_and_debounce_keys():
    app, tenant, ran = App("memory:"), ContextVar("tenant"), []

    class Tenants(Middleware):
        def before_enqueue(self, job):
            job.scope_unique(tenant.get())
            job.metadata["tenant"] = tenant.get()

        def call(self, call_next, invocation):
            ran.append((invocation.name, invocation.metadata["tenant"]))

    app.add_middleware(Tenants())
    handlers = app.job(name="invoice", unique=True)(anything), app.job(name="index", debounce=2)(anything)
    with app.testing() as jobs:
        for name in ("a", "b", None, "a", "b", None):
            tenant.set(name)
            for handler in handlers:
                handler.enqueue(7)
        jobs.run_for(5)
        assert sorted(ran, key=str) == [(name, scope) for name in ("index", "invoice") for scope in ("a", "b", None)]
        tenant.set(object())
        with pytest.raises(TypeError, match="scope_unique"):
            handlers[0].enqueue(7)


@pytest.mark.gate
@pytest.mark.parametrize("where", ["setting", "handler", "call"])
def test_unlimited_attempts_retry_until_the_job_succeeds(where):
    given = {place: {"max_attempts": "unlimited"} if place == where else {} for place in ("setting", "handler", "call")}
    app, attempts = App("memory:", **given["setting"]), []

    @app.job(result=True, **given["handler"])
    def flaky():
        attempts.append(1)
        if len(attempts) < 40:
            raise OSError("down")
        return len(attempts)

    with app.testing() as jobs:
        ref = flaky.options(**given["call"]).enqueue()
        while len(attempts) < 40 and ref.status().value != "dead":
            jobs.advance(7200)
            jobs.run_pending()
        assert ref.result() == 40
