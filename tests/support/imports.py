"""Fixtures for imports. Commands run in this process unless they need stdin, signals or an app."""

import io
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from batchq.cli import main
from batchq.core.formats.states import State
from batchq.core.settings.config import load
from batchq.core.storage.store import Store
from batchq.features.imports.readers.formats import open_rows
from batchq.features.imports.readers.options import ReaderOptions
from batchq.features.imports.readers.rows import Row, UnreadableRow
from batchq.features.imports.readers.source import open_source
from batchq.features.imports.send.part import InputRun
from batchq.job import Job
from batchq.stores.factory import open_store
from tests.support import ROOT
from tests.support.commands import CommandResult, environment, unchecked
from tests.support.forked import run_forked
from tests.support.pools import STORES, url_of
from tests.support.servers import Servers
from tests.support.waiting import DEADLINE_S

INPUTS = ROOT / "tests/features/imports/inputs"


@dataclass(frozen=True, slots=True)
class ImportFolder:
    """A folder with files to import, and a store."""

    folder: Path
    url: str
    prefix: str
    store: Store

    def env(self, **more: str) -> dict[str, str]:
        mine = {"BATCHQ_URL": self.url, "BATCHQ_PREFIX": self.prefix, "BATCHQ_SPOOL": str(self.folder / "fallback")}
        return environment(**(mine | more))

    def command(self, *args: str) -> list[str]:
        return [sys.executable, "-m", "batchq", *unchecked(args, self.env(), self.folder)]

    def run(self, *args: str, stdin: bytes = b"", **env: str) -> CommandResult:
        """Run `batchq ARGS...` in the folder."""
        args = unchecked(args, self.env(**env), self.folder)
        if {"-", "/dev/stdin", "--app", "start"}.isdisjoint(args):
            out, err = (io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2))
            environ = patch.dict(os.environ, self.env(**env), clear=True)
            with environ, chdir(self.folder), redirect_stdout(out), redirect_stderr(err):
                code = main(args)
            return CommandResult(code, out.buffer.getvalue().decode(), err.buffer.getvalue().decode())
        if {"-", "/dev/stdin", "start"}.isdisjoint(args) and all(name.startswith("BATCHQ_") for name in env):
            code, stdout, stderr = run_forked(args, stdin, self.folder, self.env(**env), DEADLINE_S)
            return CommandResult(code, stdout.decode(), stderr.decode())
        done = subprocess.run(
            [sys.executable, "-m", "batchq", *args],
            input=stdin,
            capture_output=True,
            timeout=DEADLINE_S,
            cwd=self.folder,
            env=self.env(**env),
            check=False,
        )
        return CommandResult(done.returncode, done.stdout.decode(), done.stderr.decode())

    def imported(self, *args: str, stdin: bytes = b"") -> dict[str, Any]:
        """Run `batchq import ARGS --json` and return its summary, with the exit code as `code` and stderr as `err`."""
        done = self.run("import", *args, "--json", stdin=stdin)
        assert done.err.count("Traceback") <= done.err.count(" error died "), done
        summary: dict[str, Any] = done.lines[-1]
        known = summary["enqueued"] + summary["earlier"] + summary["duplicates"] + summary["rejected"]
        assert summary["rows"] == known + summary.get("excluded", 0), done
        return summary | {"code": done.code, "err": done.err}

    def write(self, name: str, data: bytes | str) -> str:
        (self.folder / name).write_bytes(data if isinstance(data, bytes) else data.encode())
        return name

    def take(self, name: str) -> str:
        """Copy a stored input file into the folder."""
        shutil.copy(INPUTS / name, self.folder / name)
        return name

    def jobs(self, queue: str = "default", state: State = State.PENDING) -> list[Job]:
        """Return all jobs in a state, in order."""
        found: list[Job] = []
        cursor = ""
        while True:
            page = self.store.jobs(queue, state, cursor=cursor, limit=1000)
            found += page.jobs
            cursor = page.cursor
            if not cursor:
                return found


@pytest.fixture(params=STORES)
def place(request: pytest.FixtureRequest, tmp_path: Path, prefix: str, servers: Servers) -> Iterator[ImportFolder]:
    """An import folder on each store."""
    yield from _place(request.param, tmp_path, prefix, servers)


@pytest.fixture
def spool(tmp_path: Path, prefix: str, servers: Servers) -> Iterator[ImportFolder]:
    """An import folder on the spool, for behaviour that does not depend on the store."""
    yield from _place("spool", tmp_path, prefix, servers)


def _place(kind: str, folder: Path, prefix: str, servers: Servers) -> Iterator[ImportFolder]:
    url = url_of(kind, folder, servers)
    settings = load({"url": url, "prefix": prefix, "spool": str(folder / "fallback")}, environ={})
    store = open_store(url, settings)
    yield ImportFolder(folder, url, prefix, store)
    store.close()


@contextmanager
def on(event: str, action: Callable[[], object], *, once: bool = True) -> Iterator[None]:
    """Run `action` inside an import, after it reports `event`: moved (a chunk is enqueued), full or waiting."""
    original, calls = getattr(InputRun, event), []

    def hook(*args: Any) -> None:
        original(*args)
        if not (once and calls):
            calls.append(args)
            action()

    with patch.object(InputRun, event, hook):
        yield
    assert calls, f"the import never reported {event}"


def interrupt() -> None:
    raise KeyboardInterrupt


@dataclass(frozen=True, slots=True)
class Reader:
    """Reads bytes as a file of that name would be read, in this process."""

    folder: Path

    def __call__(self, name: str, data: bytes, **wanted: Any) -> list[Row | UnreadableRow]:
        (self.folder / name).write_bytes(data)
        source = open_source(str(self.folder / name))
        try:
            return list(open_rows(source, ReaderOptions(**wanted)).rows)
        finally:
            source.close()

    def values(self, name: str, data: bytes, **wanted: Any) -> list[Any]:
        """Return the values of the rows, which must all be valid."""
        found = self(name, data, **wanted)
        assert all(isinstance(one, Row) for one in found), found
        return [one.value for one in found if isinstance(one, Row)]


@pytest.fixture
def read(tmp_path: Path) -> Reader:
    return Reader(tmp_path)


def split(found: list[Row | UnreadableRow]) -> tuple[list[Any], list[tuple[int, str]]]:
    """Return the values of the valid rows, and the (line, reason) of the others."""
    good = [one.value for one in found if isinstance(one, Row)]
    return good, [(one.line, one.reason) for one in found if isinstance(one, UnreadableRow)]
