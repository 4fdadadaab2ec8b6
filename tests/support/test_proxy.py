"""The proxy's counts and faults, on which the budgets and the tests of outages rely."""

import socket

from tests.support.proxy import Proxy
from tests.support.traffic import Count, Traffic
from tests.support.waiting import DEADLINE_S

PING, PONG = b"*1\r\n$4\r\nPING\r\n", b"+PONG\r\n"


def connect(proxy):
    return socket.create_connection(("127.0.0.1", proxy.port), DEADLINE_S)


def test_delayed_pipeline_is_one_round_trip(redis_server):
    with Proxy(redis_server.port, rtt_ms=4, mbit=10) as proxy, connect(proxy) as client, client.makefile("rb") as file:
        for length in (50, 1):
            client.sendall(PING * length)
            assert file.read(len(PONG) * length) == PONG * length
        assert proxy.traffic.count() == Count(commands=51, trips=2, chain=2, bytes=51 * len(PING + PONG))
        assert proxy.traffic.count([client.getsockname()[1]]).commands == 51
        assert proxy.traffic.count([]).commands == 0


def test_overlapping_calls_are_one_link_of_the_chain():
    traffic = Traffic()
    for port, is_request in [(1, True), (2, True), (1, False), (2, False), (3, True), (3, False)]:
        traffic.record(port, [b"x"], is_request=is_request)
    assert traffic.count() == Count(commands=3, trips=3, chain=2, bytes=6)
    traffic.reset()
    assert traffic.count() == Count(0, 0, 0, 0)
