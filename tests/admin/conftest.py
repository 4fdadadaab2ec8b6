"""The app that the query tests inspect."""

import pytest

from tests.dashboard.apps import make_app


@pytest.fixture
def app():
    with make_app() as app:
        yield app
