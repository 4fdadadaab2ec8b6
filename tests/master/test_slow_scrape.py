"""The metrics server says when it gives up a scrape."""

import selectors
import socket
from contextlib import closing

import pytest

from batchq import log
from batchq.master import control
from batchq.master.exporter import MetricsServer
from batchq.stores.memory import MemoryStore
from tests.support.waiting import DEADLINE_S


@pytest.mark.parametrize(
    ("request_text", "expected"), [(b"GET /metrics HTTP/1.1\r\n\r\n", [("warning", "metrics_failed")]), (b"GET", [])]
)
def test_slow_reply_is_logged_but_a_slow_client_is_not(monkeypatch, request_text, expected):
    events = []
    monkeypatch.setattr(log, "event", lambda level, name, **fields: events.append((level, name)))
    monkeypatch.setattr(control, "SLICE_S", 0)
    monkeypatch.setattr(control, "CLIENT_S", 0)
    with (
        selectors.DefaultSelector() as selector,
        closing(MemoryStore()) as store,
        closing(MetricsServer(("127.0.0.1", 0), selector, store, ["a", "b"], setting="port")) as server,
        socket.create_connection(("127.0.0.1", server.port), DEADLINE_S) as client,
    ):
        client.sendall(request_text)
        for _ in ("accept", "read"):
            [(key, mask)] = selector.select(DEADLINE_S)
            key.data(mask)
        server.run()
        assert client.recv(1) == b""
    assert events == expected
