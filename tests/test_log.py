"""Log events in text and JSON format, and their integration with the application's logging."""

import contextlib
import io
import json
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from batchq import context, log
from batchq.core.handlers.registry import HandlerSpec
from batchq.core.jobs.attempt import Prepared
from batchq.core.reporting.scratch import Scratch
from batchq.job import Claim
from tests.support.logs import bare_root
from tests.support.logs import restore_logging as restore_logging


def lines_of(format: str, level: str, /, *events: tuple[Any, ...], **keys: Any) -> list[str]:
    stream = io.StringIO()
    log.setup(format, level, stream)
    for severity, verb in events:
        log.event(severity, verb, **keys)
    return stream.getvalue().splitlines()


def test_text_event_is_one_line_with_time_level_name_and_keys() -> None:
    [line] = lines_of("text", "info", ("warning", "reaped"), queue="mail", job="01h", token=3, late_ms=None, why="a b")
    stamp, level, text = line.split(" ", 2)
    assert len(stamp) == len("2026-01-01T00:00:00.000Z")
    assert stamp.endswith("Z")
    assert level == "warning"
    assert text == 'reaped queue=mail job=01h token=3 why="a b"'


def test_json_event_is_one_object_whose_keys_cannot_override_the_level() -> None:
    [line] = lines_of(
        "json", "info", ("error", "died"), queue="mail", token=3, share=0.5, odd=float("nan"), ids=["a", 1], level="x"
    )
    entry = json.loads(line)
    assert entry.pop("time").endswith("Z")
    assert entry == {
        "level": "error",
        "event": "died",
        "queue": "mail",
        "token": 3,
        "share": 0.5,
        "odd": "nan",
        "ids": ["a", 1],
    }


@given(st.text(alphabet=st.characters(exclude_categories=()), max_size=50))
@pytest.mark.gate
def test_any_value_is_logged_as_one_printable_line(text: str) -> None:
    shown = log.show(text)
    assert shown.isprintable()
    assert shown.startswith('"') == (
        not text or not text.isprintable() or any(character in text for character in " \"'=\\")
    )
    [line] = lines_of("text", "info", ("info", "said"), text=text)
    assert line.endswith(f"said text={shown}")
    [line] = lines_of("json", "info", ("info", "said"), text=text)
    assert line.isprintable()
    assert json.loads(line)["text"] == text


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (True, "true"),
        (3, "3"),
        (0.1 + 0.2, "0.3"),
        ("", '""'),
        ("a=b", '"a=b"'),
        ("\x1b[2J", '"\\u001b[2J"'),
        ("\x9b2J", '"\\u009b2J"'),
        ('say "x"', '"say \\"x\\""'),
        ("a\nb", '"a\\nb"'),
        ("\u202e", '"\\u202e"'),
        ("grün", "grün"),
        ("x" * 3000, "x" * 2000 + "..."),
    ],
)
def test_values_are_quoted_and_escaped_only_when_needed(value: object, shown: str) -> None:
    assert log.show(value) == shown


def test_events_below_the_level_are_not_written() -> None:
    events = ("debug", "a"), ("info", "b"), ("warning", "c")
    assert [line.split()[2] for line in lines_of("text", "info", *events)] == ["b", "c"]
    assert [line.split()[2] for line in lines_of("text", "error", *events)] == []


def test_traceback_follows_a_text_event_and_is_embedded_in_a_json_event() -> None:
    try:
        raise OSError("the disk failed")
    except OSError as error:
        for format in ("text", "json"):
            stream = io.StringIO()
            log.setup(format, "info", stream)
            log.event("error", "hook_failed", exc=error)
            first, *rest = stream.getvalue().splitlines()
            trace = json.loads(first)["trace"] if format == "json" else "\n".join(rest)
            assert trace.startswith("Traceback")
            assert trace.endswith("OSError: the disk failed")
            assert (rest == []) == (format == "json")


def test_events_reach_the_batchq_logger_without_setup(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, logger="batchq"):
        log.event("info", "spooled", queue="mail", jobs=3)
    assert [record.getMessage() for record in caplog.records] == ["spooled queue=mail jobs=3"]


def test_second_setup_replaces_the_first() -> None:
    first, second = io.StringIO(), io.StringIO()
    log.setup("text", "info", first)
    log.setup("text", "info", second)
    log.event("info", "once")
    assert first.getvalue() == ""
    assert second.getvalue().count("once") == 1


@contextlib.contextmanager
def running_job() -> Iterator[None]:
    spec = HandlerSpec("deliver", print, "mail")
    token = context.enter(Prepared(Claim("mail", "01h", 3, b"", forgiven=1), spec, [], {}, 5, 0, 0, 0, Scratch()))
    yield
    context.leave(token)


def test_messages_logged_by_a_handler_include_the_job(capsys: pytest.CaptureFixture[str]) -> None:
    with bare_root():
        log.setup_all("json", "info")
        with running_job():
            logging.getLogger("shop.mail").info("sent to %s", "a b")
        logging.getLogger("shop").warning("outside")
        logging.getLogger("shop").debug("not wanted")
    inside, outside = map(json.loads, capsys.readouterr().err.splitlines())
    assert inside.pop("time")
    assert inside == {
        "level": "info",
        "event": "message",
        "logger": "shop.mail",
        "queue": "mail",
        "job": "01h",
        "token": 3,
        "attempt": 2,
        "handler": "deliver",
        "text": "sent to a b",
    }
    assert "job" not in outside
    with bare_root():
        log.setup_all("text", "info")
        with running_job():
            logging.getLogger("shop").info("sent")
    line = capsys.readouterr().err
    assert line.split(" ", 1)[1] == (
        "info message logger=shop queue=mail job=01h token=3 attempt=2 handler=deliver text=sent\n"
    )


def test_application_log_formats_can_use_the_job_fields(capsys: pytest.CaptureFixture[str]) -> None:
    stream = io.StringIO()
    own = logging.StreamHandler(stream)
    own.setFormatter(logging.Formatter("%(queue)s %(job)s %(attempt)s %(message)s"))
    with bare_root() as root:
        root.addHandler(own)
        for _ in range(2):
            log.setup_all("text", "info")
        with running_job():
            logging.getLogger("shop").warning("sent")
            logging.getLogger("shop").warning("mine", extra={"job": "own"})
        logging.getLogger("shop").warning("idle")
        log.event("info", "started")
    assert stream.getvalue().splitlines() == ["mail 01h 2 sent", "mail own 2 mine", "- - 0 idle", "- - 0 started"]
    assert sum(isinstance(one, log.JobFilter) for one in own.filters) == 1
    assert capsys.readouterr().err.count("started") == 1


def test_throttle_allows_each_key_once_per_interval(monkeypatch):
    now = [0.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    throttle = log.Throttle(60)
    assert [throttle.allows(key) for key in "aab"] == [True, False, True]
    now[0] = 60
    assert [throttle.allows("a"), throttle.allows("a")] == [True, False]
    assert [throttle.reset("a"), throttle.reset("a"), throttle.allows("a")] == [True, False, True]


def test_module_logger_survives_disable_existing_loggers(caplog: pytest.LogCaptureFixture) -> None:
    logger = log.ModuleLogger("batchq.example")
    logger.logger.disabled = True
    logger.warning("No periodic task will run.")
    [record] = caplog.records
    assert (record.name, record.pathname) == ("batchq.example", __file__)


def test_no_module_has_a_logger_that_a_logging_configuration_can_disable() -> None:
    sources = Path(log.__file__).parent.rglob("*.py")
    assert [path.name for path in sources if "getLogger(__name__)" in path.read_text()] == []
