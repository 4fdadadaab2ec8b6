"""Checks for optional test dependencies, which are required in CI."""

import importlib.util
import os

import pytest


def unavailable(reason):
    if os.environ.get("CI") == "true":
        pytest.fail(reason)
    pytest.skip(reason, allow_module_level=True)


def require(*modules):
    """Skip the test, or fail in CI, unless these top-level modules are installed. Does not import them."""
    for module in modules:
        if importlib.util.find_spec(module) is None:
            unavailable(f"{module} is not installed; run pip install -e '.[test,test-apps]'")
