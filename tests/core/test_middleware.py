"""Middleware hooks, exception classes, and the ways in which handlers are called."""

import asyncio
import functools
from contextlib import contextmanager, suppress
from contextvars import ContextVar

import pytest

from batchq import App, ConfigError, JobTimeout, Middleware, Retry, State, current_metadata
from batchq.job import Retried, Snoozed
from tests.support.handler_kinds import decorated, every_kind, register

tenant = ContextVar("tenant", default=None)


@pytest.fixture
def app():
    return App("memory:", unknown_grace="60s")


@pytest.fixture(autouse=True)
def harness(app):
    with app.testing() as harness:
        yield harness


class Tagger(Middleware):
    def __init__(self):
        self.events = []

    def before_enqueue(self, job):
        job.metadata.update(tenant="acme", args=list(job.args))

    @contextmanager
    def around_enqueue(self, name, queue):
        with suppress(Exception):
            yield
            self.events.append(f"sent {name} {queue}")

    @contextmanager
    def around_run(self, invocation):
        self.events.append(invocation.metadata)
        tenant.set(invocation.metadata["tenant"])
        yield
        self.events.append("end")


@every_kind
def test_hooks_wrap_every_way_to_enqueue_and_run(app, harness, kind):
    work = register(app, kind, lambda n: tagger.events.append(tenant.get()))
    app.add_middleware(tagger := Tagger())
    work.enqueue(0)
    asyncio.run(work.aenqueue(1))
    work.enqueue_many([(2,), (3,)])
    work.enqueue_in(1, 4)
    harness.run_for(2)
    runs = [event for n in range(5) for event in ({"tenant": "acme", "args": [n]}, "acme", "end")]
    assert tagger.events == ["sent work default"] * 4 + runs
    assert tenant.get() is None


def test_batch_handlers_and_callbacks_receive_metadata(app, harness):
    app.add_middleware(tagger := Tagger())
    load = app.job(name="load", batch=5, result=True)(lambda jobs: [job.metadata["args"] for job in jobs])
    done = app.job(name="done", result=True)(lambda counts: current_metadata()["tenant"])
    with app.batch(on_complete=done) as batch:
        refs = [load.enqueue(1), load.enqueue(2)]
    harness.run_pending()
    assert [ref.result() for ref in refs] == [[1], [2]]
    assert tagger.events[2] == {"tenant": "acme"}
    assert app.get(f"{batch.id}.complete").result == "acme"


def test_invalid_metadata_is_refused_even_if_a_hook_suppresses_errors(app):
    app.add_middleware(Tagger())
    with pytest.raises(TypeError, match=r"metadata\.args\[0\]"):
        app.enqueue("work", [object()])
    with pytest.raises(ConfigError, match="max_payload"):
        app.enqueue("work", ["x" * 600_000])
    assert list(app.jobs()) == []


def test_hooks_that_would_never_run_are_refused(app):
    class Async(Middleware):
        async def before_enqueue(self, job): ...

    class Generator(Middleware):
        def around_run(self, invocation):
            yield

    for middleware, message in (Tagger, "instance"), (Async(), "must not be async"), (Generator(), "contextmanager"):
        with pytest.raises(ConfigError, match=message):
            app.add_middleware(middleware)


@every_kind
def test_retry_on_and_dead_on_select_which_exceptions_are_retried(app, harness, kind):
    retried = [ConnectionError(), Retry(), JobTimeout(), ExceptionGroup("", [OSError()])]
    dead = [PermissionError(), KeyError(), ExceptionGroup("", [OSError(), PermissionError()])]

    def fail(n):
        raise [*retried, *dead][n]

    work = register(app, kind, fail, retry_on=OSError, dead_on=[PermissionError], backoff=[5])
    refs = [work.enqueue(n) for n in range(7)]
    harness.run_pending()
    assert [ref.status() for ref in refs[:4]] == [State.DELAYED] * 4
    assert [ref.get().reason for ref in refs[4:]] == ["not_retryable"] * 3
    assert "in fail" in refs[4].get().errors[0]["trace"]


@pytest.mark.parametrize(
    "options", [{"retry_on": "OSError"}, {"dead_on": [OSError()]}, {"signature": 1}, {"validate": True, "batch": 2}]
)
def test_invalid_options_are_refused(app, options):
    with pytest.raises(ConfigError, match=f"{next(iter(options))}: "):
        app.job(name="work", **options)(lambda jobs: None)


@every_kind
def test_context_variables_do_not_reach_the_next_job(app, kind):
    work = register(app, kind, lambda: [tenant.get(), tenant.set("leaked")][0])
    assert [work.enqueue().result() for _ in range(2)] == [None, None]


@every_kind
def test_harness_runs_handlers_from_async_tests(app, kind):
    async def test():
        return (await register(app, kind, lambda: 7).aenqueue()).result(1)

    assert asyncio.run(test()) == 7


def test_decorated_handlers_never_complete_without_running(app):
    async def double(n):
        return 2 * n

    async def forgets_await(n):
        return double(n)

    def generator():
        yield

    lazy = app.job(decorated(generator)).enqueue()
    blocking = functools.wraps(double)(lambda n: asyncio.run(double(n)))
    for n, function in enumerate([lambda n: double(n), forgets_await, blocking]):
        assert app.job(name=f"work{n}", result=True)(function).enqueue(4).result(1) == 8
    assert "did not run" in lazy.get().errors[0]["error"]


def test_decorator_may_supply_an_argument(app):
    def bill(session, order):
        return [session, order]

    work = app.job(result=True)(functools.wraps(bill)(lambda *args: bill("session", *args)))
    assert work.enqueue(7).result() == ["session", 7]


@every_kind
@pytest.mark.parametrize("options", [{}, {"limit": 1, "key": lambda *args, **kwargs: "key"}])
def test_job_with_mismatched_arguments_is_snoozed_and_then_dies(app, harness, kind, options):
    ref = app.enqueue("work", ["a"], {"language": "fr"})
    register(app, kind, lambda to: None, **options)
    assert {type(ran.outcome) for ran in harness.run_for(50)} == {Snoozed}
    harness.run_for(50)
    job = ref.get()
    assert (job.reason, job.attempt) == ("bad_arguments", 1)
    assert "language" in job.errors[0]["error"]


@every_kind
def test_type_error_inside_a_handler_is_a_failed_attempt(app, harness, kind):
    def recurse(n):
        recurse()

    register(app, kind, recurse, backoff=[5]).enqueue(1)
    assert [type(ran.outcome) for ran in harness.run_pending()] == [Retried]
