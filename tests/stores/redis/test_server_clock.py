"""Estimating a Redis server's time from the host's."""

import pytest

from batchq.stores.redis import clock as module
from batchq.stores.redis.clock import ServerClock

SECOND = 1_000_000


class Host:
    """Replaces the `time` module, and simulates a server whose clock is `skew_us` ahead."""

    def __init__(self, skew_us):
        self.wall_us, self.monotonic_us, self.skew_us = 1_800_000_000 * SECOND, 100 * SECOND, skew_us
        self.delays_us, self.reads = [], 0
        self.clock = ServerClock()

    def time_ns(self):
        return self.wall_us * 1000

    def monotonic_ns(self):
        return self.monotonic_us * 1000

    def advance(self, us):
        self.wall_us += us
        self.monotonic_us += us

    def read(self):
        self.reads += 1
        self.advance(self.delays_us.pop(0) if self.delays_us else 100)
        return self.wall_us + self.skew_us

    def error_us(self):
        now_us = self.wall_us
        return self.clock.at(now_us, self.read) - (now_us + self.skew_us)


@pytest.fixture(params=[0, 3600 * SECOND, -150_000])
def host(request, monkeypatch):
    host = Host(request.param)
    monkeypatch.setattr(module, "time", host)
    return host


def test_offset_is_measured_once_in_ten_seconds(host):
    for _ in range(9):
        assert 0 <= host.error_us() <= 1000
        host.advance(SECOND)
    assert host.reads == 1
    host.advance(2 * SECOND)
    host.error_us()
    assert host.reads == 2


def test_slow_first_reply_is_not_mistaken_for_skew(host):
    host.delays_us = [900_000]
    assert 0 <= host.error_us() <= 1000


def test_setting_the_host_clock_is_noticed(host):
    host.error_us()
    host.wall_us -= 60 * SECOND
    host.skew_us += 60 * SECOND
    assert 0 <= host.error_us() <= 1000
