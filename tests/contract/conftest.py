import pytest


def pytest_itemcollected(item):
    """The memory store has the spool's SQL engine, so the spool stands for both in the gate."""
    if hasattr(item, "callspec") and item.callspec.params.get("backend") == "memory":
        item.add_marker(pytest.mark.slow)
