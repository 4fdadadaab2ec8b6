"""Fixtures that start database servers."""

import pytest

from tests.support.dependencies import require, unavailable
from tests.support.postgres import Database, find_programs, serve


@pytest.fixture(scope="session")
def postgres_server(starts_processes):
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
