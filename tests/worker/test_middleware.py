"""Middleware, annotated arguments and decorated async handlers in real workers."""

from datetime import date

import pytest

from batchq import App

SOURCE = """
import asyncio, contextlib, contextvars, functools
from datetime import date
from batchq import Middleware, current_metadata

tenants = contextvars.ContextVar("tenants", default=())
loops = []

class Tenants(Middleware):
    def before_enqueue(self, job):
        job.metadata["tenant"] = "acme"

    @contextlib.contextmanager
    def around_run(self, invocation):
        tenants.set((*tenants.get(), invocation.metadata["tenant"]))
        yield

app.add_middleware(Tenants())

@app.on_worker_start
async def remember_loop():
    loops.append(asyncio.get_running_loop())

def decorated(function):
    return functools.wraps(function)(lambda *args: function(*args))

def plain(day: date) -> tuple[date, str]:
    assert current_metadata() == {"tenant": "acme"}
    return day.replace(year=2031), *tenants.get()

async def coroutine(day: date) -> tuple[date, str]:
    await asyncio.sleep(0)
    assert loops == [asyncio.get_running_loop()]
    return plain(day)

for n, function in enumerate([plain, decorated(coroutine), coroutine, decorated(coroutine)]):
    app.job(name=f"work{n}", threads=n < 2, result=True, dead_on=Exception)(function)

@app.job(timeout=0.05, max_attempts=1)
@decorated
async def endless():
    await asyncio.Event().wait()
"""


@pytest.mark.slow_variants("-1$")
@pytest.mark.parametrize("concurrency", ["1", "4"])
def test_metadata_and_types_reach_every_kind_of_handler(rig, concurrency):
    rig.app(SOURCE)
    with App(rig.url, prefix=rig.prefix, fallback=False) as app:
        exec(SOURCE, {"app": app})
        refs = [app.enqueue(f"work{n % 4}", [date(2030, 1, 2)]) for n in range(8)]
        endless = app.enqueue("endless")
        rig.run_burst("-c", concurrency)
        assert [ref.result(0) for ref in refs] == [(date(2031, 1, 2), "acme")] * 8
        assert (refs[0].get().metadata, refs[0].get().typed) == ({"tenant": "acme"}, (0,))
        assert endless.get().reason == "timed_out"
