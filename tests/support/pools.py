"""Fixtures that give each test its own folder and key prefix, on the spool and on every Redis flavour."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.rig import Rig, opened
from tests.support.servers import Server, Servers, flavours

STORES = (*flavours(), "spool")

#: These limit `rig` to one store, for behaviour that does not depend on it. Pools start faster on the spool.
on_spool = pytest.mark.parametrize("rig", ["spool"], indirect=True)
on_redis = pytest.mark.parametrize("rig", flavours()[:1], indirect=True)


def url_of(kind: str, folder: Path, servers: Servers) -> str:
    """Return the URL of a test's store of this kind."""
    return f"spool:{folder / 'spool'}" if kind == "spool" else servers.get(kind).url


@pytest.fixture(params=STORES)
def rig(
    request: pytest.FixtureRequest, tmp_path: Path, prefix: str, servers: Servers, starts_processes: None
) -> Iterator[Rig]:
    """A rig on each store."""
    with opened(tmp_path, request.param, url_of(request.param, tmp_path, servers), prefix) as made:
        yield made


@pytest.fixture(params=["batchq", pytest.param("manage.py", marks=pytest.mark.slow)])
def both_launchers(request: pytest.FixtureRequest, rig: Rig) -> None:
    """Runs a test again with `manage.py batchq start`, which loads the app before the command starts."""
    if request.param == "manage.py":
        rig.use_django("import logging\nlogging.getLogger('shop').addHandler(logging.StreamHandler())")


@pytest.fixture(params=flavours())
def redis_rig(
    request: pytest.FixtureRequest, tmp_path: Path, prefix: str, servers: Servers, starts_processes: None
) -> Iterator[Rig]:
    """A rig on each Redis flavour."""
    with opened(tmp_path, request.param, servers.get(request.param).url, prefix) as made:
        yield made


@pytest.fixture
def durable_redis(tmp_path: Path, prefix: str) -> Iterator[tuple[Rig, Server]]:
    """A rig on a private Redis server that persists every write."""
    server = Server(flavours()[0], "--appendonly", "yes", "--appendfsync", "always")
    try:
        with opened(tmp_path, server.flavour, server.url, prefix) as rig:
            yield rig, server
    finally:
        server.stop()
