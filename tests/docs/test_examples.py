"""The commands in the docstrings of the examples run as written."""

import ast
import json
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq import App
from tests.support.pools import STORES
from tests.support.servers import Servers, free_port
from tests.support.waiting import DEADLINE_S, until

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


class Shell:
    """Runs commands in a folder that contains the examples."""

    def __init__(self, folder: Path, url: str | None) -> None:
        self.folder = folder
        self.port = free_port()
        # As in an activated venv.
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._environment = os.environ | {"PATH": path, "RECEIVER_PORT": str(self.port)}
        if url is not None:
            self._environment["BATCHQ_URL"] = url
        self._background: list[subprocess.Popen[bytes]] = []

    def run(self, command: str, code: int = 0) -> str:
        """Run the command, check its exit code, and return its stdout."""
        done = subprocess.run(
            command,
            shell=True,
            cwd=self.folder,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert done.returncode == code, done
        assert done.stderr.count("Traceback") <= done.stderr.count(" error died "), done
        return done.stdout

    def start(self, command: str) -> subprocess.Popen[bytes]:
        """Start the command in the background."""
        with open(self.folder / "background.log", "ab") as log:
            # `exec` replaces the shell, so that signals reach the command.
            process = subprocess.Popen(
                f"exec {command}", shell=True, cwd=self.folder, env=self._environment, stdout=log, stderr=log
            )
        self._background.append(process)
        return process

    def wait_for_receiver(self) -> None:
        def is_listening() -> bool:
            assert all(one.poll() is None for one in self._background), (self.folder / "background.log").read_text()
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.port)) == 0

        until(is_listening, "the receiver listens")

    def close(self) -> None:
        for process in self._background:
            if process.poll() is None:
                process.kill()
            process.wait()


@pytest.fixture
def shell(request: pytest.FixtureRequest, tmp_path: Path, servers: Servers, starts_processes: None) -> Iterator[Shell]:
    """Yield a shell on the default spool, or with BATCHQ_URL set to an empty Redis database."""
    for path in EXAMPLES.glob("*.py"):
        shutil.copy(path, tmp_path)
    url = None
    if request.param != "spool":
        # The examples use the default prefix, so they need their own database.
        url = f"{servers.get(request.param).url.removesuffix('/0')}/9"
        _empty(url)
    opened = Shell(tmp_path, url)
    yield opened
    opened.close()


def _empty(url: str) -> None:
    import redis

    with redis.Redis.from_url(url) as client:
        client.flushdb()


def commands(example: str) -> list[tuple[str, str]]:
    """Return each command in an example's docstring with its comment. `terminal 1` marks a background command."""
    doc = ast.get_docstring(ast.parse((EXAMPLES / example).read_text()), clean=True)
    assert doc is not None
    lines = [line.strip() for line in doc.splitlines() if line.startswith("    ")]
    return [(command.strip(), comment.strip()) for command, _, comment in (line.partition("  #") for line in lines)]


def test_every_example_documents_its_commands() -> None:
    names = sorted(path.name for path in EXAMPLES.glob("*.py"))
    producers = ["producer_starlette.py"]
    assert names == ["bulk_import.py", "cpu_heavy.py", *producers, "webhooks.py"]
    for name in names:
        shown = commands(name)
        has_own_pool = "with app.pool(" in (EXAMPLES / name).read_text()
        assert shown, name
        assert has_own_pool or any(command.startswith("batchq start ") for command, _ in shown), name
        web = ("pip ", "uvicorn ", "curl ") if name in producers else ()
        known = ("python ", "batchq ", "BATCHQ_APP=", *web)
        assert all(command.startswith(known) for command, _ in shown), name


@pytest.mark.parametrize("shell", STORES[:1], indirect=True)
def test_webhooks_example_delivers_each_event_exactly_once(shell: Shell) -> None:
    (receive, where), *rest = commands("webhooks.py")
    assert where.startswith("terminal 1")
    shell.start(receive)
    shell.wait_for_receiver()
    send, dead, runs = (command for command, _ in rest)
    assert shell.run(send) == "100 deliveries enqueued\n"
    gone = range(13, 100, 20)
    assert set(re.findall(r"evt-\d+", shell.run(dead))) == {f"evt-{number}" for number in gone}
    assert re.findall(r"completed|retried", shell.run(runs)) == ["completed", "retried"]
    accepted = (shell.folder / "background.log").read_text().splitlines()
    assert sorted(accepted) == sorted(f"accepted evt-{number}" for number in range(100) if number not in gone)
    # The ids of delivered jobs still prevent duplicates.
    assert shell.run(send) == "0 deliveries enqueued\n"


@pytest.mark.parametrize("shell", ["spool"], indirect=True)
def test_bulk_import_example_accounts_for_every_row_and_is_idempotent(shell: Shell) -> None:
    make, load, start, summary = (command for command, _ in commands("bulk_import.py"))
    shell.run(make)
    assert "19996 jobs enqueued + 0 duplicates + 4 rejected = 20000 rows" in shell.run(load, code=1)
    shell.run(start)
    first, *details = shell.run(summary).splitlines()
    assert re.fullmatch(r"19988 orders in orders\.db, \d+\.\d\d in total", first)
    refused = [f"not loaded: order {n * 2500}: 'n/a' is not a valid amount" for n in range(1, 9)]
    rejected = [line for line in details if line.startswith("invalid row: orders.csv line ")]
    assert sorted(details) == sorted(refused + rejected)
    assert [int(line.split()[4].rstrip(":")) for line in rejected] == [n * 4001 + 1 for n in range(1, 5)]
    assert "0 jobs enqueued + 19996 enqueued by an earlier run + 0 duplicates + 4 rejected" in shell.run(load, code=1)
    shell.run(start)
    assert shell.run(summary).splitlines()[0] == first


@pytest.mark.parametrize("shell", ["spool"], indirect=True)
def test_cpu_example_counts_primes_with_one_command(shell: Shell) -> None:
    [(command, _)] = commands("cpu_heavy.py")
    assert shell.run(command) == "348513 primes below 5000000\n"


CONSUMER_APP = """
import json
from batchq import App

app = App()


@app.job(queue="webhooks")
def deliver(url, body):
    with open("delivered", "a") as file:
        file.write(json.dumps([url, body]) + "\\n")
"""

URL = 'https://example.org/it\'s a "hook"'


@pytest.mark.parametrize("language", ["sh", "node"])
@pytest.mark.process
def test_shell_and_node_producers_enqueue_through_the_inbox(tmp_path: Path, language: str) -> None:
    if shutil.which(language) is None:
        pytest.skip(f"{language} is not on PATH")
    shell = Shell(tmp_path, f"spool:{tmp_path / 'spool'}")
    (tmp_path / "app.py").write_text(CONSUMER_APP)
    made = App(f"spool:{tmp_path / 'spool'}")
    made.store.close()
    body = {"order": 17, "note": "ümläut"}
    arguments = [json.dumps(URL), json.dumps(body)]
    if language == "sh":
        command = ["sh", str(EXAMPLES / "produce.sh"), str(tmp_path / "spool"), "webhooks", "deliver", *arguments]
    else:
        lists = [f"[{','.join(arguments)}]"] * 2
        command = ["node", str(EXAMPLES / "produce.mjs"), str(tmp_path / "spool"), "webhooks", "deliver", *lists]
    subprocess.run(command, check=True, timeout=DEADLINE_S)
    shell.run("batchq start app:app -n 1 -q webhooks --burst")
    delivered = [json.loads(line) for line in (tmp_path / "delivered").read_text().splitlines()]
    assert delivered == [[URL, body]] * (1 if language == "sh" else 2)
    assert json.loads(shell.run("batchq spool status --json"))["bad"] == 0
    assert os.listdir(tmp_path / "spool" / "inbox" / "tmp") == []
