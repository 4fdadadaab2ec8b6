import pytest

from batchq import App
from tests.features.feeds.prices import Prices
from tests.support.imports import place, spool  # noqa: F401


@pytest.fixture
def prices(tmp_path):
    prices = Prices(App(), tmp_path)
    with prices.app.testing() as prices.jobs:
        yield prices
