"""User text is escaped and limited in length in output."""

import json
import logging

import pytest

from batchq import App
from batchq.admin.failures import DeadJobs
from batchq.admin.snapshot import Snapshot
from batchq.cli import main, output
from batchq.cli.top.draw import View, screen
from batchq.core.util.text import MAX_MESSAGE
from batchq.errors import ConfigError
from batchq.job import Buried, NewJob
from batchq.log import TextFormat

ESCAPES = "\x1b[2J\x9b31m"
ESCAPED = r"\x1b[2J\x9b31m"


@pytest.mark.parametrize("page", ["dead", "error"])
def test_top_escapes_a_handler_name(page):
    with App(url="memory:") as app:
        app.store.enqueue("q", [NewJob("a", json.dumps({"job": ESCAPES}).encode())])
        app.store.register("q", "w", 600_000)
        [claim] = app.store.claim("q", "w", 1, 0).claims
        app.store.acknowledge("q", "w", [Buried(claim, "failed", b"{}")])
        dead = DeadJobs(["q"])
        dead.read_page(app.store)
    view = View(page=page, dead=dead, question=f"Delete {ESCAPES}?")
    text = "".join(line.plain for line in screen(Snapshot("memory:", "memory", ESCAPES), view, 120, 24, 0))
    assert text.isprintable()
    assert text.count(ESCAPED) == 3


def test_stdout_is_escaped(capsys):
    output.write(f"{ESCAPES}\n")
    output.json_line(ESCAPES)
    text, as_json = capsys.readouterr().out.splitlines()
    assert text == ESCAPED
    assert as_json.isprintable()
    assert json.loads(as_json) == ESCAPES


def test_logged_traceback_is_escaped():
    record = logging.LogRecord("app", logging.ERROR, "", 0, "failed", (), (ValueError, ValueError(ESCAPES), None))
    assert TextFormat().format(record).endswith("\nValueError: \\u001b[2J\\u009b31m")


def test_errors_are_escaped_and_bounded(capsys):
    assert main(["status", ESCAPES * 10_000]) == 2
    error = capsys.readouterr().err.rstrip()
    assert error.isprintable()
    assert len(error) < MAX_MESSAGE + 20
    assert error.endswith("--help)")
    assert len(str(ConfigError("x" * 100_000))) <= MAX_MESSAGE
