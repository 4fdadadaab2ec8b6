"""Fixtures for tests with real application libraries. They are required in CI and optional elsewhere."""

import importlib.util
import os

import pytest

from tests.apps.postgres import Database, find_programs, serve


def unavailable(reason):
    if os.environ.get("CI") == "true":
        pytest.fail(reason)
    pytest.skip(reason, allow_module_level=True)


def require(*modules):
    """Skip the test, or fail in CI, unless these top-level modules are installed. Does not import them."""
    for module in modules:
        if importlib.util.find_spec(module) is None:
            unavailable(f"{module} is not installed; run pip install -e '.[test,test-apps]'")


@pytest.fixture(scope="session")
def postgres_server():
    require("psycopg")
    programs = find_programs()
    if programs is None:
        unavailable("PostgreSQL's initdb is neither on PATH nor in /usr/lib/postgresql")
    with serve(programs) as database:
        yield database


@pytest.fixture
def postgres(postgres_server, prefix):
    """A new, empty PostgreSQL database."""
    postgres_server.execute(f"create database {prefix}")
    return Database(postgres_server.port, prefix)
