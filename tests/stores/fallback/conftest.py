"""Fixtures for tests of the fallback spool."""

from collections.abc import Callable, Iterator

import pytest

from tests.support.servers import Server


@pytest.fixture
def valkey(starts_processes) -> Iterator[Callable[..., Server]]:
    """Return a function that starts a Valkey server, which supports WAITAOF, for the duration of the test."""
    running: list[Server] = []

    def start(*options: str) -> Server:
        running.append(Server("valkey", *options))
        return running[-1]

    yield start
    for server in running:
        server.stop()
