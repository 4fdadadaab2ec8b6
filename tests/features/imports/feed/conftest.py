import pytest

from batchq import App
from tests.features.imports.feed.prices import Prices


@pytest.fixture
def prices(tmp_path):
    prices = Prices(App(), tmp_path)
    with prices.app.testing() as prices.jobs:
        yield prices
