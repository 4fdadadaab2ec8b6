"""Runs each batchq command in its own process, on a store that belongs to the test."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import redis

from batchq.core.settings.config import Settings
from batchq.core.storage.store import Store
from batchq.job import Buried, Claim, Completed, NewJob, pack_error, pack_row
from batchq.stores.factory import open_store
from tests.support.forked import run_forked
from tests.support.servers import Servers, flavours
from tests.support.startup import python_path
from tests.support.waiting import DEADLINE_S
from tests.support.warm import is_cold

BATCHQ = (sys.executable, "-m", "batchq")


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The exit code and output of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out)

    @property
    def lines(self) -> list[Any]:
        """Parse stdout as one JSON value per line."""
        return [json.loads(line) for line in self.out.splitlines()]

    def ended(self, code: int, *said: str) -> CommandResult:
        """Check the exit code, that stderr contains each text, and that there is no traceback. Return self."""
        assert self.code == code, self
        assert (self.out + self.err).count("Traceback") <= self.err.count(" error died "), self
        for text in said:
            assert text in self.err, self
        return self

    def refused(self, code: int, *said: str) -> CommandResult:
        """Check that stdout is empty and that stderr is a one-line error."""
        self.ended(code, *said)
        assert self.err.startswith("batchq: error: "), self
        assert self.err.count("\n") == 1, self
        assert self.out == "", self
        return self


def environment(**more: str) -> dict[str, str]:
    """Return this process's environment without Python's settings."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    return kept | {"LC_ALL": "C.UTF-8", "PYTHONPATH": python_path()} | more


def unchecked(args: Sequence[str], env: Mapping[str, str], folder: Path) -> tuple[str, ...]:
    """Add --no-check to a command that creates or edits jobs, if its test has no app. BATCHQ_APP="" prevents that."""
    is_edit = args[:1] == ("requeue",) and not {"--args", "--kwargs"}.isdisjoint(args)
    names_app = "BATCHQ_APP" in env or not {"--app", "--no-check"}.isdisjoint(args)
    project = folder / "pyproject.toml"
    has_app = names_app or (project.exists() and re.search(r"\bapp *=", project.read_text(errors="replace")))
    if has_app or not (is_edit or args[:1] in (("enqueue",), ("import",))):
        return tuple(args)
    return args[0], "--no-check", *args[1:]


Run = Callable[..., CommandResult]


@pytest.fixture
def url(tmp_path: Path) -> str:
    """The URL of the test's spool."""
    return f"spool:{tmp_path / 'spool'}"


@pytest.fixture(params=("spool", *flavours()))
def any_url(request: pytest.FixtureRequest, tmp_path: Path, servers: Servers) -> str:
    """The URL of an empty store: a spool, then each Redis flavour."""
    if request.param == "spool":
        return f"spool:{tmp_path / 'spool'}"
    url = f"{servers.get(request.param).url.removesuffix('/0')}/5"
    with redis.Redis.from_url(url) as client:
        client.flushdb()
    return url


@pytest.fixture
def here(tmp_path: Path) -> Path:
    """The working directory of `run`."""
    folder = tmp_path / "here"
    folder.mkdir()
    return folder


@pytest.fixture
def run(request: pytest.FixtureRequest, here: Path, url: str, starts_processes: None) -> Run:
    """A function that runs `batchq ARGS...` in an empty folder, by default on the test's spool.

    Pass `only_parses=True` to a `start` or `demo` that ends before it starts a pool. It then needs no new interpreter.
    """

    def call(
        *args: str,
        stdin: str | bytes = "",
        env: dict[str, str] | None = None,
        python: tuple[str, ...] = (),
        only_parses: bool = False,
    ) -> CommandResult:
        data = stdin.encode() if isinstance(stdin, str) else stdin
        # An import keeps its state beside the `spool` setting, whose default is outside the test's folder.
        own = {"BATCHQ_SPOOL": str(here / "import-state")} if args[:1] in (("import",), ("imports",)) else {}
        variables = environment(**({"BATCHQ_URL": url} | own | (env or {})))
        args = unchecked(args, variables, here)
        # A master re-executes its interpreter, and other variables may affect how the interpreter starts.
        starts_master = not only_parses and {"start", "demo"} & set(args)
        needs_interpreter = python or starts_master or is_cold(request.node)
        if not needs_interpreter and all(name.startswith("BATCHQ_") for name in env or {}):
            code, out, err = run_forked(args, data, here, variables, DEADLINE_S)
            return CommandResult(code, out.decode(), err.decode())
        done = subprocess.run(
            [sys.executable, *python, "-m", "batchq", *args],
            input=data,
            capture_output=True,
            timeout=DEADLINE_S,
            cwd=here,
            env=variables,
            check=False,
        )
        return CommandResult(done.returncode, done.stdout.decode(), done.stderr.decode())

    return call


class JobFactory:
    """Creates jobs in each state, directly in the store."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self._workers = 0

    def pending(self, job_id: str, queue: str = "default", job: str = "deliver", **kwargs: Any) -> str:
        self.store.enqueue(queue, [NewJob(job_id, pack_row(job, ["x"], kwargs), given=True)])
        return job_id

    def delayed(self, job_id: str, queue: str = "default") -> str:
        self.store.enqueue(queue, [NewJob(job_id, pack_row("deliver"), delay_ms=3_600_000, given=True)])
        return job_id

    def active(self, job_id: str, queue: str = "default", job: str = "deliver") -> tuple[str, Claim]:
        """Create an active job, and return its worker and claim."""
        self.pending(job_id, queue, job)
        self._workers += 1
        worker = f"host.boot.{self._workers}.test"
        self.store.register(queue, worker, 60_000)
        [claim] = self.store.claim(queue, worker, 1, 0).claims
        assert claim.id == job_id
        return worker, claim

    def dead(self, job_id: str, queue: str = "default", job: str = "deliver", error: str = "boom") -> str:
        worker, claim = self.active(job_id, queue, job)
        text = pack_error(
            "ValueError", error, attempt=1, at_ms=self.store.now_ms(), worker=worker, trace="line\n" + error
        )
        self.store.acknowledge(queue, worker, [Buried(claim, "buried", text)])
        return job_id

    def completed(self, job_id: str, queue: str = "default") -> str:
        worker, claim = self.active(job_id, queue)
        self.store.acknowledge(queue, worker, [Completed(claim, b'{"sent":1}', 3_600_000)])
        return job_id


@pytest.fixture
def scene(url: str) -> Iterator[JobFactory]:
    store = open_store(url, Settings())
    yield JobFactory(store)
    store.close()
