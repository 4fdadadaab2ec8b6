"""Failures reach the console, the application's log handlers and Sentry."""

import json
import logging
import re
from pathlib import Path

import pytest

from batchq import App, Dead, log
from batchq.job import Buried, Claim, pack_error
from batchq.stores.failure_log import FailureLog
from tests.support.dependencies import require
from tests.support.logs import bare_root
from tests.support.logs import restore_logging as restore_logging
from tests.support.program import Program
from tests.support.servers import free_port


def plain(*args):
    return 1 / 0


async def coroutine():
    return 1 / 0


@pytest.mark.parametrize(("function", "options"), [(plain, {}), (coroutine, {}), (plain, {"batch": 5})])
def test_each_attempt_is_logged_and_the_death_has_the_traceback(caplog, function, options):
    caplog.set_level("INFO", "batchq")
    app = App()
    handler = app.job(name="charge", max_attempts=2, backoff=[1], **options)(function)
    with app.testing() as jobs:
        handler.enqueue()
        jobs.run_for(5)
    retried, _, died = caplog.records
    for record in retried, died:
        assert 'handler=charge exception=ZeroDivisionError error="division by zero"' in record.getMessage()
    assert (retried.batchq["event"], retried.levelname, retried.exc_info) == ("retried", "INFO", None)
    assert (died.batchq["event"], died.levelname, died.exc_info[0]) == ("died", "ERROR", ZeroDivisionError)
    assert "return 1 / 0" in caplog.text


def test_a_traceback_has_no_store_password_control_characters_or_forged_events(caplog):
    app = App(f"redis://:hunter2@127.0.0.1:{free_port()}/0")

    @app.job
    def fail(text):
        raise Dead("gave up") from ValueError(text)

    with app.testing() as jobs:
        fail.enqueue("x" * 3000 + "hunter2 \x1b[2J\n2030-01-01T00:00:00.000Z info stopped")
        jobs.run_pending()
    [record] = caplog.records
    texts = [one.format(record) for one in (logging.Formatter(), log.TextFormat())]
    for text in (*texts, json.loads(log.JsonFormat().format(record))["trace"]):
        assert "*** \\u001b[2J\n  2030" in text
        assert text.endswith("Dead: gave up")


@pytest.mark.parametrize(("level", "logged", "omitted"), [("INFO", 20, [80]), ("DEBUG", 100, [])])
def test_repeated_failures_are_summarized_without_hiding_other_failures(caplog, monkeypatch, level, logged, omitted):
    caplog.set_level(level, "batchq")
    failure_log = FailureLog(repr)
    for now, kind in [(0, "OSError")] * 100 + [(59, "KeyError"), (60, "OSError")]:
        monkeypatch.setattr("batchq.stores.failure_log.monotonic", lambda now=now: now)
        error = pack_error(kind, "no", attempt=1, at_ms=1)
        failure_log.report(Buried(Claim("q", "id", 1, b'{"job":"h"}'), "buried", error), died=True)
    seen = [record.batchq.get("count", record.batchq["exception"]) for record in caplog.records]
    assert seen == [*["OSError"] * logged, "KeyError", *omitted, "OSError"]


@pytest.mark.parametrize(
    ("format", "explicit", "expected"),
    [("text", (), "own j7 died job=j7"), ("text", {"log_format"}, "Z error died"), ("json", (), '"event": "died"')],
)
def test_the_console_shows_an_event_once(capsys, format, explicit, expected):
    with bare_root():
        logging.basicConfig(format="own %(job)s %(message)s")
        log.setup_all(format, explicit=explicit)
        log.event("error", "died", job="j7")
    [line] = capsys.readouterr().err.splitlines()
    assert expected in line


def test_application_log_level_applies_unless_log_level_is_set():
    log.logger.setLevel("ERROR")
    log.setup()
    assert not log.is_enabled("warning")
    log.setup(explicit={"log_level"})
    assert log.is_enabled("info")


def test_a_broken_log_handler_does_not_raise(capsys):
    with bare_root() as root:
        root.addHandler(logging.Handler())
        log.setup_all()
        log.event("error", "died")
    assert re.search(r"error died\n.*NotImplementedError", capsys.readouterr().err, re.S)


def test_alerts_do_not_add_up_totals_that_every_pool_reports():
    rules = (Path(__file__).parents[2] / "docs" / "alerts.yml").read_text()
    assert set(re.findall(r"(\w+) by \(namespace, job, queue\) [\w(]*batchq_queue_", rules)) == {"max"}


APP = """
import logging.config, os, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from batchq import App
from notes import note

class Transport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            note(event)

sentry_sdk.init(
    "http://key@127.0.0.1:1/1", transport=Transport, auto_enabling_integrations=False,
    integrations=[LoggingIntegration(event_level=logging.ERROR)] if os.environ["FROM_LOGS"] else [],
)
logging.config.dictConfig({
    "version": 1,
    "handlers": {"file": {"class": "logging.FileHandler", "filename": "own.log"}},
    "root": {"handlers": ["file"]},
})
app = App(max_attempts=1)

@app.job(max_attempts=2, backoff=[0.01])
def charge(tag):
    sentry_sdk.set_tag(tag, "set")
    raise ValueError(tag)

@app.job
async def storm():
    raise KeyError

@app.job(queue="crashes")
def crash():
    os._exit(9)
"""


@pytest.mark.slow_variants("threads")
@pytest.mark.process
@pytest.mark.parametrize(("from_logs", "flags"), [("", ()), ("1", ("-c", "4", "--threads"))], ids=["sync", "threads"])
def test_a_pool_reports_each_death_once_to_sentry_and_to_dictconfig_handlers(tmp_path, from_logs, flags):
    require("sentry_sdk")
    program = Program(tmp_path, {"tasks.py": APP}, FROM_LOGS=from_logs)
    with App(spool=program.env["BATCHQ_SPOOL"]) as app:
        app.call("charge").enqueue_many([("a",), ("b",)])
        app.call("storm").enqueue_many([()] * 25)
        app.enqueue("crash", queue="crashes")
    console = program.burst("-q", "default", *flags).stderr + program.burst("-q", "crashes").stderr
    for text in console, (tmp_path / "own.log").read_text():
        assert len(re.findall(r"\bdied queue=", text)) == 23
        assert text.count("raise ValueError(tag)") == text.count("retried queue=") == 2
        assert "handler=storm exception=KeyError outcome=died count=5" in text
        assert "handler=crash exception=WorkerCrashed" in text

    def events(handler):
        return [event for [event] in program.notes() if event.get("tags", {}).get("batchq.handler") == handler]

    assert [len(events(handler)) for handler in ("charge", "storm", "crash")] == [2, 20, 1]
    for event in events("charge"):
        [error] = event["exception"]["values"]
        assert error["stacktrace"]["frames"][-1]["function"] == "charge"
        assert event["tags"].keys() & {"a", "b"} == {error["value"]}
        assert event["contexts"]["batchq"]["attempt"] == 2


ENQUEUE_IN_TRACES = """
import sentry_sdk
from tasks import charge
for tag in "ab":
    with sentry_sdk.isolation_scope():
        sentry_sdk.continue_trace({"sentry-trace": f"{tag * 32}-{tag * 16}"})
        charge.enqueue(tag)
"""


@pytest.mark.process
def test_each_job_continues_its_producers_sentry_trace_or_starts_one(tmp_path):
    require("sentry_sdk")
    program = Program(tmp_path, {"tasks.py": APP}, FROM_LOGS="")
    program.run("-c", ENQUEUE_IN_TRACES)
    with App(spool=program.env["BATCHQ_SPOOL"]) as app:
        app.call("charge").enqueue_many([("c",), ("d",)])
    program.burst("-q", "default")
    traces = {
        event["exception"]["values"][0]["value"]: event["contexts"]["trace"]["trace_id"] for [event] in program.notes()
    }
    assert (traces["a"], traces["b"], len(set(traces.values()))) == ("a" * 32, "b" * 32, 4)
    assert {event["transaction"] for [event] in program.notes()} == {"charge"}
