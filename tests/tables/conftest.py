import pytest

from batchq.features.imports.open import sample
from batchq.features.imports.readers import totals
from tests.support.imports import place, spool  # noqa: F401
from tests.tables.shop import shop  # noqa: F401


@pytest.fixture(autouse=True)
def early_plain_lines(monkeypatch):
    """Every line is parsed during the sample and the search for totals, which otherwise take 10,000 rows."""
    monkeypatch.setattr(totals, "_MAX_SUMMED", 5)
    monkeypatch.setattr(sample, "MAX_ROWS", 5)
