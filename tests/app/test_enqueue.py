"""Enqueueing one job: arguments, options, delays and validation."""

import asyncio
import math
import tracemalloc
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any, TypedDict
from unittest.mock import ANY
from uuid import UUID, uuid4

import orjson
import pytest

from batchq.app import App
from batchq.core.formats.states import ResultCode, State
from batchq.core.util.clock import MAX_FIRE_MS, ManualClock
from batchq.errors import ConfigError, InternalError, JobTooLarge
from tests.app.helpers import RecordingStore, last_row


def test_enqueue_stores_the_handler_name_and_arguments(deliver: Any, recorder: RecordingStore) -> None:
    ref = deliver.enqueue("http://x", body={"a": [1, None, 2.5]})
    [(queue, [job])] = recorder.calls
    assert queue == "webhooks"
    assert orjson.loads(job.row) == {
        "job": "deliver",
        "names": "url body",
        "args": ["http://x"],
        "kwargs": {"body": {"a": [1, None, 2.5]}},
    }
    assert (job.id, job.priority, job.delay_ms, job.fire_ms, job.given) == (ref.id, 0, 0, None, False)
    assert (ref.created, ref.spooled, ref.queue) == (True, False, "webhooks")
    assert ref.status() is State.PENDING


def test_job_without_arguments_stores_only_the_handler_name(app: App, recorder: RecordingStore) -> None:
    app.job(name="ping")(print).enqueue()
    assert recorder.calls[0][1][0].row == b'{"job":"ping"}'


def test_options_return_a_copy_and_leave_the_handler_unchanged(deliver: Any, recorder: RecordingStore) -> None:
    call = deliver.options(priority=5, max_attempts=1, timeout=2.5, queue="other", result=60)
    call.options(priority=-3, job_id="order-7").enqueue("u")
    queue, [job] = recorder.calls[-1]
    assert (queue, job.id, job.given, job.priority) == ("other", "order-7", True, -3)
    assert last_row(recorder) == {
        "job": "deliver",
        "names": "url body",
        "call_id": ANY,
        "args": ["u"],
        "max": 1,
        "timeout": 2500,
        "keep": 60_000,
    }
    call.enqueue("u")
    assert recorder.calls[-1][1][0].priority == 5
    deliver.enqueue("u")
    assert last_row(recorder) == {"job": "deliver", "names": "url body", "args": ["u"]}
    assert recorder.calls[-1][0] == "webhooks"


def test_delays_and_due_times_are_rounded_up_to_milliseconds(
    deliver: Any, recorder: RecordingStore, manual_clock: ManualClock
) -> None:
    at = datetime(2030, 5, 1, 12, 0, 0, 1, tzinfo=UTC)
    expected = 1_903_867_200_001
    for call, delay_ms, fire_ms in [
        (lambda: deliver.enqueue_in(60, "u"), 60_000, None),
        (lambda: deliver.enqueue_in(0.0001, "u"), 1, None),
        (lambda: deliver.enqueue_in(timedelta(minutes=1), "u"), 60_000, None),
        (lambda: deliver.options(delay=3).enqueue("u"), 3_000, None),
        (lambda: deliver.enqueue_at(at, "u"), 0, expected),
        (lambda: deliver.enqueue_at(at.astimezone(timezone(timedelta(hours=9))), "u"), 0, expected),
        (lambda: deliver.options(at=at).enqueue("u"), 0, expected),
        (lambda: deliver.options(delay=9).options(at=at).enqueue("u"), 9_000, expected),
        (lambda: deliver.options(at=at).options(delay=9).enqueue("u"), 9_000, None),
    ]:
        assert call().status() is State.DELAYED
        [job] = recorder.calls[-1][1]
        assert (job.fire_ms if fire_ms else job.delay_ms) == (fire_ms or delay_ms)
        assert job.fire_ms == fire_ms


@pytest.mark.parametrize("delay", [0, 0.0, -0.0, -1, -1e18, timedelta(seconds=-5)])
def test_zero_or_negative_delay_makes_the_job_pending(deliver: Any, delay: Any) -> None:
    assert deliver.enqueue_in(delay, "u").status() is State.PENDING


def test_due_time_in_the_past_makes_the_job_pending(deliver: Any, manual_clock: ManualClock) -> None:
    now = datetime.fromtimestamp(manual_clock.now_us() / 1e6, UTC)
    for at in (now - timedelta(milliseconds=1), datetime(1970, 1, 1, tzinfo=UTC), datetime(1, 1, 1, tzinfo=UTC)):
        assert deliver.enqueue_at(at, "u").status() is State.PENDING


@pytest.mark.parametrize("delay", [math.inf, -math.inf, math.nan, 1e308, 2**63, 2**41 / 1000, "10", True, None, [1]])
def test_invalid_delay_is_refused(deliver: Any, recorder: RecordingStore, delay: Any) -> None:
    with pytest.raises(ConfigError):
        deliver.enqueue_in(delay, "u")
    assert recorder.calls == []


def test_naive_numeric_or_too_late_due_time_is_refused(deliver: Any, recorder: RecordingStore) -> None:
    last = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=MAX_FIRE_MS)
    with pytest.raises(ConfigError, match="no time zone"):
        deliver.enqueue_at(datetime(2030, 1, 1), "u")
    with pytest.raises(ConfigError, match="2039"):
        deliver.enqueue_at(last + timedelta(microseconds=1), "u")
    with pytest.raises(ConfigError, match="aware datetime"):
        deliver.enqueue_at(1_900_000_000, "u")
    assert recorder.calls == []
    deliver.enqueue_at(last, "u")
    assert recorder.calls[-1][1][0].fire_ms == MAX_FIRE_MS


@pytest.mark.parametrize(
    ("args", "kwargs", "message"),
    [
        ((), {}, "deliver() missing a required argument: 'url'"),
        (("u", {}, 3), {}, "deliver() too many positional arguments"),
        (("u",), {"url": "v"}, "deliver() got multiple values for argument 'url'"),
        (("u",), {"boddy": {}}, "deliver() got an unexpected keyword argument 'boddy'"),
    ],
)
def test_arguments_that_do_not_match_the_signature_are_refused_at_enqueue(
    deliver: Any, app: App, recorder: RecordingStore, args: tuple[Any, ...], kwargs: dict[str, Any], message: str
) -> None:
    for enqueue in (lambda: deliver.enqueue(*args, **kwargs), lambda: app.enqueue("deliver", args, kwargs)):
        with pytest.raises(TypeError) as caught:
            enqueue()
        assert str(caught.value) == message
    assert recorder.calls == []


@pytest.mark.parametrize(
    ("value", "error", "message"),
    [
        ((1, 2), TypeError, "kwargs.body.x[1]: tuple"),
        (Decimal("1.10"), TypeError, "kwargs.body.x[1]: Decimal"),
        (datetime(2026, 1, 1, tzinfo=UTC), TypeError, "kwargs.body.x[1]: datetime"),
        ({1: "a"}, TypeError, "kwargs.body.x[1]: the key 1"),
        (bytearray(b"x"), TypeError, "kwargs.body.x[1]: bytearray"),
        ("\ud800", ValueError, "kwargs.body.x[1]: a string with a lone surrogate"),
    ],
)
def test_values_that_json_would_change_are_refused_with_their_path(
    deliver: Any, recorder: RecordingStore, value: Any, error: type[Exception], message: str
) -> None:
    with pytest.raises(error) as caught:
        deliver.enqueue("u", body={"x": [0, value]})
    assert str(caught.value).startswith(message)
    assert type(caught.value) is error
    with pytest.raises(error, match=r"^args\[1\]\.y: "):
        deliver.enqueue("u", {"y": value})
    assert recorder.calls == []


@pytest.mark.parametrize("levels", [10, 128, 240, 260, 500, 100_000])
def test_nesting_beyond_the_limit_is_refused_without_a_crash(
    deliver: Any, recorder: RecordingStore, levels: int
) -> None:
    value: Any = {}
    for _ in range(levels):
        value = {"a": value}
    if levels < 250:
        deliver.enqueue("u", value)
        assert orjson.loads(recorder.calls[-1][1][0].row)["args"][1] == value
    else:
        with pytest.raises(ValueError, match="nested deeper than 250 levels"):
            deliver.enqueue("u", value)
    while value:  # Python itself recurses when it frees a deep value.
        value = value.pop("a")


def test_job_larger_than_max_payload_is_refused_with_its_size(recorder: RecordingStore) -> None:
    app = App("memory:", max_payload=1000)
    app.producer._store = recorder
    handler = app.job(name="h")(print)
    room = 1000 - len(b'{"job":"h","args":[""]}')
    handler.enqueue("x" * room)
    with pytest.raises(ConfigError) as caught:
        handler.enqueue("x" * (room + 1))
    assert "1001 bytes" in str(caught.value)
    assert "max_payload is 1000" in str(caught.value)
    assert len(recorder.calls) == 1


def test_duplicate_job_id_creates_no_second_job(deliver: Any, recorder: RecordingStore) -> None:
    assert deliver.options(job_id="a").enqueue("u").created is True
    again = deliver.options(job_id="a").enqueue("v")
    assert (again.created, again.id) == (False, "a")
    assert recorder.stats("webhooks").totals["enqueued"] == 1


def test_collision_of_generated_ids_raises_an_error(deliver: Any, recorder: RecordingStore) -> None:
    """Treating the collision as a duplicate would silently lose a job."""
    recorder.forced_code = ResultCode.KNOWN
    with pytest.raises(InternalError, match="generated id"):
        deliver.enqueue("u")
    with pytest.raises(InternalError):
        deliver.enqueue_many([("u",)])
    assert deliver.options(job_id="a").enqueue("u").created is False


def test_enqueue_by_name_does_not_need_the_handler(app: App, deliver: Any, recorder: RecordingStore) -> None:
    ref = app.enqueue("elsewhere", [1], {"k": 2}, priority=3, max_attempts=2, delay=5, job_id="x")
    queue, [job] = recorder.calls[-1]
    assert (queue, job.id, job.priority, job.delay_ms) == ("default", "x", 3, 5_000)
    assert last_row(recorder) == {
        "by_name": "priority",
        "job": "elsewhere",
        "call_id": ANY,
        "args": [1],
        "kwargs": {"k": 2},
        "max": 2,
    }
    assert ref.queue == "default"
    assert app.enqueue("deliver", ["u"]).queue == "webhooks"
    assert app.enqueue("deliver", ["u"], queue="mail").queue == "mail"
    for wrong in ("abc", {"a": 1}, 3, b"x"):
        with pytest.raises(TypeError, match="args: expected a list"):
            app.enqueue("elsewhere", wrong)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="kwargs: expected a dict"):
        app.enqueue("elsewhere", [], [1])  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="not a valid handler name"):
        app.enqueue("not a name")


@pytest.mark.parametrize(
    "options",
    [
        {"priority": 101},
        {"priority": 1.5},
        {"job_id": "a b"},
        {"job_id": ""},
        {"queue": "a/b"},
        {"max_attempts": 0},
        {"timeout": 0},
        {"result": -1},
        {"delay": "1"},
        {"at": datetime(2030, 1, 1)},
        {"delay": 1, "at": datetime.now(UTC)},
    ],
)
def test_invalid_options_are_refused_before_enqueue(deliver: Any, options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        deliver.options(**options)


def test_aenqueue_and_aenqueue_many_enqueue_jobs(deliver: Any, recorder: RecordingStore) -> None:

    async def main() -> None:
        ref = await deliver.aenqueue("u", body={})
        assert ref.created
        sent = await deliver.options(priority=1).aenqueue_many([("u",), ("v",)], ids=True)
        assert len(sent.ids) == 2

    asyncio.run(main())
    assert recorder.stats("webhooks").counts["pending"] == 3


def test_async_handler_can_be_called_directly_or_enqueued(app: App, recorder: RecordingStore) -> None:

    @app.job
    async def double(n: int) -> int:
        return 2 * n

    assert asyncio.run(double(4)) == 8
    double.enqueue(4)
    assert last_row(recorder) == {"job": "double", "names": "n", "args": [4]}


def test_dict_that_would_arrive_changed_is_refused_with_advice_that_works():
    class Row(TypedDict):
        id: UUID
        count: int

    app, seen, row = App(), [], {"id": uuid4(), "count": 1}

    @app.job
    def untyped(row: dict): ...

    def typed(row: Row):
        seen.append(row)

    with app.testing(inline=True):
        with pytest.raises(TypeError, match="use a TypedDict that lists every key"):
            untyped.enqueue(row)
        app.job(typed).enqueue(row)
    assert seen == [row]


@pytest.mark.parametrize("kind", [str, bytes])
def test_argument_far_beyond_max_payload_is_refused_before_it_is_encoded(app: App, kind: type) -> None:
    value = "x" * (8 << 20) if kind is str else bytes(8 << 20)
    tracemalloc.start()
    try:
        for args, kwargs in ([value], {}), ([1], {"value": value}):
            with pytest.raises(JobTooLarge, match=f"over {len(value)} bytes"):
                app.enqueue("store", args, kwargs)
        assert tracemalloc.get_traced_memory()[1] < len(value)
    finally:
        tracemalloc.stop()
