"""Only the late answer of a slow name server is remembered, and not for long."""

import queue
from types import SimpleNamespace

import pytest

from batchq.system import resolver
from tests.support.waiting import DEADLINE_S

HOST, OLD, NEW = "redis.test", ["127.0.0.1"], ["127.0.0.2"]


@pytest.fixture
def name_server(monkeypatch):
    server = SimpleNamespace(now=0.0, answers=queue.SimpleQueue())

    def addresses(host):
        took_s, answer = server.answers.get(timeout=DEADLINE_S)
        server.now += took_s
        return answer

    monkeypatch.setattr(resolver, "_addresses", addresses)
    monkeypatch.setattr(resolver, "_late_answers", {})
    monkeypatch.setattr(resolver, "monotonic", lambda: server.now)
    return server


def answer_late(name_server, took_s):
    with pytest.raises(OSError, match="no address"):
        resolver.resolve(HOST, 0)
    running = resolver.look_up(HOST)
    name_server.answers.put((took_s, OLD))
    running.result(DEADLINE_S)


def test_late_answer_serves_the_next_callers_for_ten_seconds(name_server):
    answer_late(name_server, 5)
    name_server.now += 9
    assert resolver.resolve(HOST, 0) == OLD
    name_server.now += 1
    name_server.answers.put((0, NEW))
    assert resolver.resolve(HOST, DEADLINE_S) == NEW


def test_answer_that_came_in_time_is_not_remembered(name_server):
    for answer in (OLD, NEW):
        name_server.answers.put((2, answer))
        assert resolver.resolve(HOST, DEADLINE_S) == answer


def test_quick_answer_is_not_remembered_for_an_impatient_caller(name_server):
    answer_late(name_server, 0.4)
    name_server.answers.put((0.4, NEW))
    assert resolver.resolve(HOST, DEADLINE_S) == NEW
