"""Tracebacks of failed attempts, and the compact form in which Redis stores errors."""

import asyncio
import re
import sys
import traceback
from collections.abc import Callable

import orjson
import pytest

from batchq import App
from batchq.errors import Retry
from batchq.job import CarriedCounters, pack_error
from batchq.stores.redis.notes import apart, pack_note, read_error, read_note, shorten
from batchq.worker import tracebacks
from batchq.worker.tracebacks import FRAMES, trace_of


class Odd(Exception):
    """An exception whose name is printed with its module."""

    class Inner(Exception):
        """An exception with a dotted qualified name."""


def plain() -> None:
    raise ValueError("fails")


def deep(left: int = 30) -> None:
    if left:
        deep(left - 1)
    raise KeyError("at the bottom")


def mutual(left: int = 25) -> None:
    (lambda: mutual(left - 1) if left else plain())()


def context_suppressed() -> None:
    try:
        plain()
    except ValueError:
        raise Odd("of another") from None
    finally:
        sys.exc_info()


def caused() -> None:
    try:
        plain()
    except ValueError as error:
        raise Odd("caused") from error


def with_context() -> None:
    try:
        plain()
    except ValueError:
        raise Odd.Inner  # noqa: B904 - tests the implicit context


def noted() -> None:
    error = ValueError("line\nand another")
    error.add_note("a note")
    raise error


def misspelt() -> None:
    printt  # type: ignore[name-defined] # noqa: B018, F821


def grouped() -> None:
    raise ExceptionGroup("many", [ValueError(1), Odd(2)])


def silent() -> None:
    raise Odd


def syntax_error() -> None:
    compile("a b", "x.py", "exec")


def cause_never_raised() -> None:
    raise Odd("outer") from KeyError("inner")


def circular() -> None:
    first, second = Odd(1), Odd(2)
    second.__cause__ = first
    raise first from second


def wrapped(fail=noted, times=1) -> None:
    try:
        wrapped(fail, times - 1) if times else fail()
    except Exception as error:
        raise Odd(times) from error


FAILURES = [
    cause_never_raised,
    circular,
    wrapped,
    lambda: wrapped(deep, 2),
    lambda: wrapped(with_context, 12),
    plain,
    deep,
    mutual,
    context_suppressed,
    caused,
    with_context,
    noted,
    misspelt,
    grouped,
    silent,
    syntax_error,
]


def caught(fail: Callable[[], None]) -> BaseException:
    try:
        fail()
    except BaseException as error:  # noqa: BLE001 - any exception is expected
        return error
    raise AssertionError("it did not fail")


@pytest.mark.parametrize("fail", FAILURES)
def test_trace_matches_the_traceback_module_with_and_without_the_cache(fail: Callable[[], None]) -> None:
    for _ in range(2):
        error = caught(fail)
        assert error.__traceback__ is not None
        expected = traceback.format_exception(type(error), error, error.__traceback__.tb_next, limit=-FRAMES)
        assert trace_of(error) == "".join(expected)


@pytest.mark.parametrize("fail", [caused, with_context])
def test_chained_exception_is_formatted_once(fail, monkeypatch) -> None:
    first = trace_of(caught(fail))
    with monkeypatch.context() as patch:
        patch.delattr(traceback, "StackSummary")
        second = trace_of(caught(fail))
    assert second == first != ""


def test_trace_cache_distinguishes_lines_and_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:

    def fails(where: int) -> None:
        if where:
            raise ValueError("here") from None
        raise ValueError("there") from None

    monkeypatch.setattr(tracebacks, "_CACHE_SIZE", 1)
    monkeypatch.setattr(tracebacks, "_cache", {})
    here, there = (trace_of(caught(lambda where=where: fails(where))) for where in (1, 0))  # type: ignore[misc]
    assert 'raise ValueError("here")' in here
    assert 'raise ValueError("there")' in there
    assert len(tracebacks._cache) == 1


def test_exception_with_a_broken_str_does_not_break_trace_of() -> None:

    class Broken(Exception):
        def __str__(self) -> str:
            raise RuntimeError("no text")

    def fail() -> None:
        raise Broken

    assert "Broken" in trace_of(caught(fail)) or trace_of(caught(fail)) == ""


@pytest.mark.parametrize("fail", FAILURES)
@pytest.mark.parametrize("more", [{}, {"started_ms": 1_767_225_600_000, "delay_ms": 0, "worker": "h.b.1.r"}])
def test_shortened_error_is_one_line_and_reads_back_unchanged(
    fail: Callable[[], None], more: dict[str, int | str]
) -> None:
    error = caught(fail)
    entry = pack_error(
        type(error).__name__, str(error), attempt=2, at_ms=1_767_225_600_500, trace=trace_of(error), **more
    )  # type: ignore[arg-type]
    others = [("Dead", "why"), ("Retry", str(Retry())), ("Retry", "")]
    for whole in (entry, *(pack_error(*other, attempt=1, at_ms=3, **more) for other in others)):  # type: ignore[arg-type]
        for row in (b'{"t":1767225600000,"job":"h"}', b'{"t":4,"job":"h"}', b'{"job":"h"}', b""):
            short = shorten(whole, row)
            assert read_error(short, 1_767_225_600_000 if b"17" in row else 4) == orjson.loads(whole)
            assert b"\n" not in short
            assert len(short) < len(whole) - 20
        assert read_error(whole, 4) == orjson.loads(whole)


def test_shortened_error_keeps_a_zero_duration_and_a_zero_delay() -> None:
    for more in ({"started_ms": 3}, {"started_ms": 3, "delay_ms": 0}, {"delay_ms": 0}):
        whole = pack_error("ValueError", "no", attempt=1, at_ms=3, **more)
        assert read_error(shorten(whole, b'{"t":3,"job":"h"}'), 3) == orjson.loads(whole)


def test_typical_error_takes_less_than_200_bytes() -> None:
    """Redis keeps it in memory while the job waits for its retry."""
    entry = pack_error(
        "ValueError",
        "fails",
        attempt=1,
        at_ms=1_767_225_600_500,
        started_ms=1_767_225_600_400,
        delay_ms=1000,
        worker="web-1.12345678.4242.abcdefgh",
        trace='Traceback (most recent call last):\n  File "/srv/app/tasks.py", line 12, in deliver\n'
        '    raise ValueError("fails")\nValueError: fails\n',
    )
    assert len(shorten(entry, b'{"t":1767225600000,"job":"deliver"}')) < 190
    assert shorten(b"", b"") == b""


@pytest.mark.parametrize("errors", [b"", b"\n", b"[1]", b"\n[1]\n\n[2]\n", b"[1]\n[2]\n\n\n"])
def test_empty_lines_in_migrated_errors_do_not_hide_the_job_data(errors: bytes) -> None:
    """An empty line separates the attempt metadata from the serialized job."""
    note = pack_note(CarriedCounters(forgiven=1, errors=errors))
    row, metadata = apart(note + b'\n\n{"t":1}', None)
    assert row == b'{"t":1}'
    assert b"".join(read_note(metadata).errors) == errors.replace(b"\n", b"")


def test_trace_of_an_async_handler_starts_in_the_handler() -> None:
    async def handler() -> None:
        await asyncio.sleep(0)
        plain()

    with App("memory:") as app, app.testing(raises=False, inline=False) as harness:
        app.job(name="work", max_attempts=1)(handler).enqueue()
        harness.run_pending()
        [job] = app.jobs(state="dead")
    assert re.findall(r", in (\w+)", job.errors[0]["trace"]) == ["handler", "plain"]


@pytest.mark.parametrize("line", ["<p>Bad gateway</p>", "Bad gateway\n", '  File "remote.py", line 1\n'])
def test_long_message_leaves_room_for_the_frames(line) -> None:
    def handler() -> None:
        raise OSError(line * 1000 + "no space".upper())

    trace = stored_trace(handler)
    assert ", in handler" in trace
    assert trace.endswith("NO SPACE\n")


@pytest.mark.parametrize("is_group", [False, True])
def test_long_message_of_an_inner_error_leaves_room_for_its_frames(is_group) -> None:
    def fetch() -> None:
        raise OSError("Bad gateway\n" * 1000)

    def handler() -> None:
        try:
            fetch()
        except OSError as error:
            if is_group:
                raise ExceptionGroup("tasks", [error]) from None
            raise Retry from error

    assert ", in fetch" in stored_trace(handler)


def stored_trace(handler) -> str:
    with App("memory:") as app, app.testing(inline=True):
        return app.job(name="work", max_attempts=1)(handler).enqueue().get().errors[0]["trace"]
