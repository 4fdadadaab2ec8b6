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
