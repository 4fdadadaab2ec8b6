"""Every function that batchq accepts is awaited, or refused with an error."""

import asyncio
import functools

import pytest

from batchq import App, Breaker, ConfigError, Dead, Limit, Middleware, State, webhooks
from batchq.backoff import full_jitter
from batchq.dashboard import Dashboard, local_only


async def coroutine(*args):
    pass


def generator(*args):
    yield


async def async_generator(*args):
    yield


def as_object(function):
    return type("Callable", (), {"__call__": function})()


def layer(name, function):
    middleware = Middleware()
    setattr(middleware, name, function)
    return middleware


def work(n=0):
    return n


def option(name, **others):
    return lambda app, function: app.job(**{name: function}, **others)(work)


def hook(name):
    return lambda app, function: app.add_middleware(layer(name, function))


NEVER_AWAITED = {
    "backoff": option("backoff"),
    "full_jitter": lambda app, function: full_jitter(function),
    "key": option("key", limit=1),
    "Limit": lambda app, function: Limit(limit=1, key=function),
    "counts": lambda app, function: Breaker(counts=function),
    **{name: option(name) for name in ("unique", "group", "sequence")},
    "options": lambda app, function: app.job(work).options(sequence=function),
    "job_id": lambda app, function: app.job(work).enqueue_many([], job_id=function),
    "on_invalid": lambda app, function: app.job(work).enqueue_many([], on_invalid=function),
    "redact": lambda app, function: Dashboard(app, auth=local_only, redact=function),
    "webhook key": lambda app, function: webhooks.register(app, key=function),
    **{name: hook(name) for name in ("before_enqueue", "around_enqueue", "around_run", "call")},
}
AWAITED = {
    "handler": lambda app, function: app.job(name="work")(function),
    "on_worker_start": App.on_worker_start,
    "on_worker_stop": App.on_worker_stop,
    "on_dead": App.on_dead,
    "acall": hook("acall"),
    "auth": lambda app, function: Dashboard(app, auth=function),
}
FORMS = (lambda function: function, functools.partial, as_object, lambda one: functools.partial(as_object(one)))


@pytest.mark.parametrize("use", [*NEVER_AWAITED, *AWAITED])
def test_function_whose_body_would_not_run_is_refused(use):
    declare = NEVER_AWAITED.get(use) or AWAITED[use]
    for form in FORMS:
        for function in (generator, async_generator, *([coroutine] if use in NEVER_AWAITED else [])):
            with pytest.raises(ConfigError, match=r"generator|async"):
                declare(App("memory:"), form(function))
        declare(App("memory:"), form(work if use in NEVER_AWAITED else coroutine))


class Awaitable:
    """An awaitable that is not a coroutine, like asyncpg's pool."""

    def __init__(self, function, *args):
        self._call = functools.partial(function, *args)

    def __await__(self):
        return self._call().__await__()


@pytest.mark.parametrize("form", [lambda f: f, lambda f: lambda *a: f(*a), lambda f: functools.partial(Awaitable, f)])
@pytest.mark.parametrize("is_async_test", [False, True])
def test_harness_awaits_every_hook_in_one_loop(form, is_async_test):
    app, calls = App("memory:"), []

    async def record(name, *job):
        await asyncio.sleep(0)
        calls.append((name, asyncio.get_running_loop()))

    for name in "on_worker_start", "on_worker_stop":
        getattr(app, name)(form(functools.partial(record, name)), in_tests=True)
    app.on_dead(form(functools.partial(record, "on_dead")))

    @app.job
    def dies():
        raise Dead

    async def run():
        async with app.testing() as harness:
            await dies.aenqueue()
            await harness.arun_pending()

    if is_async_test:
        asyncio.run(run())
    else:
        with app.testing(inline=True):
            dies.enqueue()
    assert [name for name, _ in calls] == ["on_worker_start", "on_dead", "on_worker_stop"]
    assert len({loop for _, loop in calls}) == 1


def test_coroutine_behind_a_plain_function_is_an_error():
    app = App("memory:")

    def hidden(*args):
        return coroutine()

    with app.testing() as harness:
        limited = app.job(limit=1, key=hidden, max_attempts=1)(work)
        ref = limited.enqueue()
        harness.run_pending()
        assert "key" in ref.get().errors[0]["error"]
        with pytest.raises(ConfigError, match="on_invalid"):
            limited.enqueue_many([1], on_invalid=hidden)
        app.add_middleware(layer("before_enqueue", hidden))
        with pytest.raises(ConfigError, match="before_enqueue"):
            limited.enqueue()


def test_coroutine_from_the_call_hook_is_awaited():
    async def call(call_next, invocation):
        return call_next(invocation)

    app = App("memory:")
    app.add_middleware(layer("call", lambda *args: call(*args)))
    with app.testing(inline=True):
        job = app.job(result=True)(work).enqueue(7).get()
    assert (job.state, job.result) == (State.COMPLETED, 7)
