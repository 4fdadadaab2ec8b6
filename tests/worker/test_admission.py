"""Admission of jobs that have a rate or a limit."""

from collections import deque

import pytest

from batchq import App
from batchq.core.formats.record import stamp_row
from batchq.core.jobs.attempt import Prepared
from batchq.core.settings.config import Settings
from batchq.job import Claim, NewJob, Retried, new_id, pack_row
from batchq.stores.memory import MemoryStore
from batchq.worker.admission import admit, portion, widen
from batchq.worker.runner import Runner
from batchq.worker.session import WorkerSession
from tests.support.operations import Q, register_worker, take


def ready_for(rate: str, keys: str) -> list[Prepared]:
    """Return one prepared job for each key."""
    app = App("memory:")
    app.job(name="call", rate=rate, key=lambda key: key)(print)
    claims = [Claim(Q, f"{n}", 1, stamp_row(pack_row("call", [key]), 0, None)) for n, key in enumerate(keys)]
    return Runner(app.registry, Settings()).prepare_all(claims)[0]


def names(some: list[Prepared]) -> str:
    return "".join(one.args[0] for one in some)


@pytest.mark.parametrize(
    ("rate", "portions"),
    [("20/s", ["a", "a", "b", "a"]), ("80/s", ["aa", "ba"]), ("5000/s", ["aaba"]), ("10/h", ["a", "a", "b", "a"])],
)
def test_portion_holds_the_jobs_that_the_rate_allows_in_25_ms_and_at_least_one(rate: str, portions: list[str]) -> None:
    rated = deque(ready_for(rate, "aaba"))
    assert [names(portion(rated)) for _ in portions] == portions
    assert not rated


def test_jobs_behind_a_refused_one_are_delayed_in_one_call_if_they_share_its_rate():
    app = App("memory:")
    call = app.job(name="call", rate="1/h", key=lambda key: key)(lambda key: None)
    call.enqueue_many((key,) for key in "aababa")
    session = WorkerSession(app.store, Runner(app.registry, Settings()), ["default"], 60_000, lambda: "worker")
    session.register()
    waiting = deque(session.runner.prepare_all(session.claim("default", 6))[0])
    assert [names(session.admit("default", portion(waiting), behind=waiting)) for _ in range(2)] == ["a", ""]
    assert names(waiting) == "bb"
    assert app.store.stats("default").counts["delayed"] == 3


def test_rated_jobs_of_a_prefetch_are_admitted_only_when_their_turn_comes() -> None:
    app = App("memory:")
    app.job(name="call", rate="1000/s")(print)
    app.job(name="plain", limit=5)(print)
    store = MemoryStore()
    register_worker(store)
    for name in ("call", "plain", "call"):
        store.enqueue(Q, [NewJob(new_id(), pack_row(name))])
    ready = Runner(app.registry, Settings()).prepare_all(take(store, want=3))[0]
    first, second, third = admit(store, Q, "w1", ready, pytest.fail, rated=False)
    assert [one.name for one in first.limiters + third.limiters] == ["call", "call"]
    assert [gate.name for gate in store.gates(Q)] == ["plain"]
    [first] = admit(store, Q, "w1", [first], pytest.fail)
    assert (first.limiters, first.admitted_ns > 0, second.admitted_ns) == ((), True, 0)
    assert [gate.busy for gate in store.gates(Q)] == [1, 1]


def raise_system_exit(*_: object) -> str:
    raise SystemExit("away")


def test_system_exit_in_a_key_function_is_a_failed_attempt() -> None:
    """Otherwise it would end every worker that reads the job."""
    app = App("memory:")
    app.job(name="call", limit=1, key=raise_system_exit)(print)
    [ended] = Runner(app.registry, Settings()).prepare_all([Claim(Q, "1", 1, stamp_row(pack_row("call"), 0, None))])[1]
    assert isinstance(ended, Retried)
    assert b"away" in ended.error


def test_system_exit_in_a_backoff_policy_still_retries_the_job() -> None:
    app = App("memory:")
    app.job(name="call", backoff=raise_system_exit)(lambda: 1 / 0)
    runner = Runner(app.registry, Settings())
    ended = runner.call(runner.preparer.prepare(Claim(Q, "1", 1, stamp_row(pack_row("call"), 0, None))))
    assert isinstance(ended, Retried)
    assert b"ZeroDivisionError" in ended.error


@pytest.mark.parametrize(
    ("rate", "keys", "width", "expected"),
    [("10/s", "abcad", 16, "abc"), ("10/s", "abcd", 2, "ab"), ("10/s", "ab", 1, "a"), ("80/s", "ababac", 16, "abab")],
)
def test_widened_portion_ends_where_a_key_has_had_its_share(rate, keys, width, expected):
    waiting = deque(ready_for(rate, keys))
    chosen = portion(waiting)
    assert names(chosen + widen(chosen, waiting, width)) == expected
    assert expected + names(waiting) == keys
