import pytest

from batchq.features.imports.open import sample
from tests.support.imports import place, spool  # noqa: F401
from tests.tables.shop import shop  # noqa: F401


@pytest.fixture(autouse=True)
def early_plain_lines(monkeypatch):
    """Every line is parsed during the sample, which otherwise takes 1,000 rows."""
    monkeypatch.setattr(sample, "MAX_ROWS", 5)
