"""The app of the workflow tests."""

import pytest

from batchq import App, Dead, current_job, fixed


@pytest.fixture
def app():
    """`app.ran` lists the arguments of `echo` calls, which die if their argument is in `app.broken`."""
    app = App("memory:")
    app.ran, app.broken = [], []

    @app.job(queue="first")
    def echo(value):
        app.ran.append(value)
        if value in app.broken:
            raise Dead(f"{value} is broken")
        return value

    @app.job(queue="second")
    def collect(*args, **kwargs):
        return [*args, kwargs] if kwargs else [*args]

    @app.job(queue="third", backoff=fixed(1))
    def flaky(value):
        if current_job().attempt == 1:
            raise ValueError("the first attempt fails")
        return value

    @app.job(queue="third")
    def spread(values):
        flow = app.current_workflow()
        return [flow.add(spread if isinstance(value, list) else echo, value) for value in values]

    return app
