import pytest

from batchq import App


@pytest.fixture
def app():
    return App("memory:")


@pytest.fixture
def harness(app):
    with app.testing(inline=False, raises=False) as harness:
        yield harness


@pytest.fixture
def calls():
    return []


@pytest.fixture
def note(calls):
    """A step's function, which records its call and returns its argument."""

    def note(value):
        calls.append(value)
        return value

    return note


@pytest.fixture
def cancel(app, harness, monkeypatch):
    """Run a handler up to its waits, cancel its job, and return what is left of that."""
    monkeypatch.setattr("batchq.features.steps.concurrent.MAX_DELAY_S", 0.01)

    def cancel(handler):
        ref = app.job(durable=True, max_attempts=1)(handler).enqueue()
        harness.run_pending()
        app.cancel(ref.id)
        harness.run_for(120)
        return ref.get()

    return cancel
