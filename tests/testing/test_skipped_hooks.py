"""Worker hooks with `in_tests=False`. `tests/integrations/test_tortoise.py` runs them in a pool."""

import asyncio

import pytest

from batchq import App, ConfigError


def run_in_harness(app, handler):
    with app.testing(inline=True):
        handler.enqueue()


def run_in_async_harness(app, handler):
    async def main():
        async with app.testing(inline=True):
            await handler.aenqueue()

    asyncio.run(main())


def run_eagerly(app, handler):
    app.configure(eager=True)
    with app:
        handler.enqueue()


@pytest.mark.parametrize("run", [run_in_harness, run_in_async_harness, run_eagerly])
def test_only_the_marked_hooks_are_skipped(run):
    app, calls = App("memory:"), []

    @app.on_worker_start(in_tests=False)
    async def connect():
        calls.append("connect")

    @app.on_worker_stop(in_tests=False)
    def disconnect():
        calls.append("disconnect")

    @app.on_worker_start(in_tests=True)
    def load_model():
        calls.append("load_model")

    @app.on_worker_stop(in_tests=True)
    def flush():
        calls.append("flush")

    @app.job
    def work():
        calls.append("work")

    app.on_worker_start(flush, in_tests=False)
    run(app, work)
    assert calls == ["load_model", "work", "flush"]
    assert app.worker_start_hooks == [connect, load_model, flush]
    assert app.worker_stop_hooks == [disconnect, flush]


def test_invalid_arguments_are_refused():
    app = App("memory:")
    with pytest.raises(ConfigError, match="in_tests"):
        app.on_worker_start(in_tests="false")
    # This is what `app.on_worker_start(connect())` passes.
    with pytest.raises(ConfigError, match="on_worker_start"):
        app.on_worker_start(None)
