"""Runs commands beside a pool, and inspects the pool's store."""

import gc
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable
from itertools import pairwise
from tempfile import TemporaryFile
from typing import Any

import click

from batchq import App
from batchq.cli import main
from batchq.cli.group import cli
from batchq.core.formats.states import State
from batchq.job import Job
from tests.support.commands import CommandResult, unchecked
from tests.support.ledger import Entry
from tests.support.rig import Rig
from tests.support.spools import fork
from tests.support.waiting import DEADLINE_S

#: The polling interval of `stays`.
LOOK_S = 0.02


def app_on(rig: Rig, **settings: Any) -> App:
    """Return a producer's App on the rig's store. Use it as a context manager."""
    return App(rig.url, prefix=rig.prefix, spool=str(rig.folder / "fallback"), **settings)


def call(rig: Rig, *args: str, stdin: str | bytes = "", **env: str) -> CommandResult:
    """Run `batchq ARGS...` in the rig's folder and on its store.

    The command runs in a fork of this process, which saves the imports. It gets a new interpreter if it loads the app
    or if `env` configures Python. Tests of an unavailable store should set BATCHQ_ENQUEUE_TIMEOUT.
    """
    environ = rig.env(**env)
    args = unchecked(args, environ, rig.folder)
    needs_interpreter = args[0] in ("start", "check") or any(name.startswith("PYTHON") for name in env)
    cli.get_command(click.Context(cli), args[0])

    def run() -> None:
        gc.disable()
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(int(DEADLINE_S))
        for fd, file in enumerate((source, out, err)):
            os.dup2(file.fileno(), fd)
        os.chdir(rig.folder)
        if needs_interpreter:
            os.execve(sys.executable, [sys.executable, "-m", "batchq", *args], environ)
        os.environ.clear()
        os.environ.update(environ)
        logging.getLogger().handlers.clear()
        with open(0) as sys.stdin, open(1, "w") as sys.stdout, open(2, "w") as sys.stderr:
            code = main(args)
        os._exit(code)

    with TemporaryFile() as source, TemporaryFile() as out, TemporaryFile() as err:
        source.write(stdin.encode() if isinstance(stdin, str) else stdin)
        source.seek(0)
        code = os.waitstatus_to_exitcode(os.waitpid(fork(run), 0)[1])
        out.seek(0)
        err.seek(0)
        ran = CommandResult(code, out.read().decode(errors="replace"), err.read().decode(errors="replace"))
    assert ran.err.count("Traceback") <= ran.err.count(" error died "), ran
    return ran


def stays(condition: Callable[[], object], what: str, for_s: float) -> None:
    """Check that the condition remains true for `for_s` seconds."""
    end = time.monotonic() + for_s
    while time.monotonic() < end:
        assert condition(), f"no longer: {what}"
        time.sleep(LOOK_S)


def gaps_s(entries: Iterable[Entry]) -> list[float]:
    """Return the seconds between consecutive entries."""
    return [(b.at_ns - a.at_ns) / 1e9 for a, b in pairwise(entries)]


def all_jobs(rig: Rig, state: State, queue: str = "default") -> list[Job]:
    """Return every job in a state."""
    found: list[Job] = []
    cursor = ""
    while True:
        page = rig.store.jobs(queue, state, cursor=cursor, limit=1000)
        found += page.jobs
        if not (cursor := page.cursor):
            return found


def key(rig: Rig, name: str, queue: str = "default") -> str:
    """Return the name of a queue's Redis key."""
    return f"{rig.prefix}:{{{queue}}}:{name}"


def server_of(rig: Rig) -> Any:
    """Return a plain client of the rig's server. It is closed when the process exits."""
    import redis

    return redis.Redis.from_url(rig.url)
