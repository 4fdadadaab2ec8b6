"""Database fixtures for the outbox tests."""

import contextlib

import pytest

from batchq.core.util.forks import PerProcess
from tests.support import mariadb
from tests.support.dependencies import require, unavailable
from tests.support.servers import flavours


@pytest.fixture(scope="session")
def mariadb_port(starts_processes):
    require("pymysql")
    if (program := mariadb.find_program()) is None:
        unavailable("mariadbd is neither on PATH nor in /usr/sbin")
    with mariadb.serve(program) as port:
        yield port


@pytest.fixture(params=["sqlite", *(pytest.param(name, marks=pytest.mark.process) for name in ("postgresql", "mysql"))])
def database_url(request, tmp_path, prefix):
    """The SQLAlchemy URL of a new, empty database."""
    require("sqlalchemy")
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/shop.db"
    if request.param == "postgresql":
        return request.getfixturevalue("postgres").url
    port = request.getfixturevalue("mariadb_port")
    import pymysql

    with pymysql.connect(host="127.0.0.1", port=port, user="root") as connection:
        connection.query(f"create database {prefix}")
    return f"mysql+pymysql://root@127.0.0.1:{port}/{prefix}"


@pytest.fixture
def new_shop(database_url, servers, prefix, monkeypatch):
    from batchq.features.outbox import sender
    from tests.features.outbox.shop import Shop

    # As in a new process.
    monkeypatch.setattr(sender, "_keys", PerProcess(sender._Keys))

    with contextlib.ExitStack() as stack:

        def new(url=None, **settings):
            shop = Shop(database_url, url or servers.get(flavours()[0]).url, prefix=prefix, **settings)
            stack.callback(shop.engine.dispose)
            stack.enter_context(shop.app)
            return shop

        yield new


@pytest.fixture
def shop(new_shop):
    return new_shop()
