"""Enqueueing on a queue that has reached `max_pending`."""

import asyncio
from typing import Any

import pytest

from batchq import App, ConfigError, JobRef, QueueFull


def make_app(**settings: Any) -> tuple[App, Any]:
    limited_app = App("memory:", **settings)

    @limited_app.job
    def noop(n: int) -> None:
        pass

    return limited_app, noop


def test_enqueue_on_a_full_queue_raises_by_default() -> None:
    limited_app, noop = make_app(max_pending="3,big:5")
    with limited_app.testing() as jobs:
        for n in range(3):
            noop.enqueue(n)
        with pytest.raises(QueueFull, match="queue default: 3 jobs are pending, max_pending is 3"):
            noop.enqueue(3)
        assert [noop.options(queue="big").enqueue(n).created for n in range(5)] == [True] * 5
        with pytest.raises(QueueFull):
            noop.options(queue="big").enqueue(5)
        jobs.run_pending()
        assert isinstance(noop.enqueue(4), JobRef)


@pytest.mark.parametrize("is_async", [False, True])
def test_error_of_enqueue_many_says_how_many_jobs_were_stored(is_async: bool) -> None:
    limited_app, noop = make_app(max_pending=1000)
    items = [(n,) for n in range(3000)]
    with limited_app.testing() as jobs:
        with pytest.raises(QueueFull, match="at least the first 960 jobs were enqueued") as caught:
            asyncio.run(noop.aenqueue_many(items)) if is_async else noop.enqueue_many(items)
        assert jobs.store.stats("default").counts["pending"] == 960
    assert "nothing" not in str(caught.value)


def test_enqueue_waits_for_room_until_the_when_full_timeout() -> None:
    limited_app, noop = make_app(max_pending=2, when_full="10s")
    with limited_app.testing() as jobs:
        assert noop.enqueue_many((n,) for n in range(9)).created == 9
        jobs.run_pending()
        jobs.store.pause("default")
        noop.enqueue_many((n,) for n in range(2))
        before = jobs.clock.monotonic()
        with pytest.raises(QueueFull):
            noop.enqueue(2)
        assert 10 <= jobs.clock.monotonic() - before < 11
        with pytest.raises(QueueFull):
            noop.options(when_full="raise").enqueue(2)
        assert jobs.clock.monotonic() - before < 11


def test_when_full_spool_requires_a_fallback_spool() -> None:
    limited_app, noop = make_app(max_pending=1, when_full="spool")
    with limited_app.testing():
        noop.enqueue(1)
        with pytest.raises(ConfigError, match="when_full: spool requires Redis with a fallback spool"):
            noop.enqueue(2)


def test_jobs_of_a_batch_wait_for_room_in_a_full_queue() -> None:
    limited_app, noop = make_app(max_pending=2, when_full=5)
    with limited_app.testing():
        with limited_app.batch() as batch:
            noop.enqueue_many((n,) for n in range(7))
        assert batch.wait(5).completed == 7


@pytest.mark.parametrize(
    ("given", "shown"),
    [(1000, "1000"), ("1000", "1000"), ("a:5,7", "a:5,7"), ({"a": 5}, "a:5"), (["a:5", "9"], "a:5,9"), ("", "none")],
)
def test_max_pending_accepts_numbers_strings_lists_and_dicts(given: Any, shown: str) -> None:
    settings = App(max_pending=given).settings if given else App().settings
    assert {key: value for key, value, _ in settings.effective()}["max_pending"] == shown


@pytest.mark.parametrize("wrong", ["a", "a:0", 0, -1, "a:x", "a:5,a:6", True])
def test_invalid_max_pending_is_refused(wrong: Any) -> None:
    with pytest.raises(ConfigError, match="max_pending"):
        App(max_pending=wrong)


def test_invalid_when_full_is_refused() -> None:
    limited_app, noop = make_app()
    with pytest.raises(ConfigError, match="when_full"):
        App(when_full="soon")
    with pytest.raises(ConfigError, match="when_full"):
        noop.options(when_full="soon")
    assert limited_app.settings.when_full == "raise"
