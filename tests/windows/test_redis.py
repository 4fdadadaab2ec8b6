"""A program and the commands on Windows, with Redis and a pool on Linux."""

import asyncio
import json
import os
import re
import subprocess
import sys
import urllib.request
from contextlib import closing, contextmanager, suppress

import psutil
import pytest

from batchq import App
from batchq.core.settings.config import state_folder
from tests.support.servers import free_port
from tests.support.waiting import DEADLINE_S, until


@pytest.fixture
def app(pool_url):
    with closing(App()) as app:
        yield app


@pytest.fixture
def greet(app):
    return app.job(name="greet", result=True)(lambda name: None)


@contextmanager
def serving(command):
    """Start a command that has --port, and provide a function that requests a path."""
    port = free_port()
    arguments = [sys.executable, "-m", "batchq", *command.split(), "--port", str(port)]
    process = psutil.Popen(arguments, stdin=subprocess.DEVNULL)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def get(path):
        with suppress(OSError), opener.open(f"http://127.0.0.1:{port}{path}", timeout=DEADLINE_S) as response:
            return response.read().decode()

    try:
        yield lambda path: until(lambda: get(path), f"{command} serves {path}")
    finally:
        # The python.exe of a virtual environment runs the interpreter as its child.
        for one in (*process.children(), process):
            with suppress(psutil.NoSuchProcess):
                one.kill()
        process.wait()


def test_result_comes_from_the_pool(greet):
    assert greet.enqueue("李").result(timeout=DEADLINE_S) == "hello 李 from posix"


def test_aenqueue_works_on_the_default_event_loop(greet):
    async def main():
        # A call that reuses a connection takes another path than the first one.
        refs = [await greet.aenqueue(str(number)) for number in range(5)]
        refs += await asyncio.gather(*(greet.aenqueue(str(number)) for number in range(5, 20)))
        return [await ref.aresult(timeout=DEADLINE_S) for ref in refs]

    assert asyncio.run(main()) == [f"hello {number} from posix" for number in range(20)]


def test_commands_show_and_change_a_dead_job(greet, batchq):
    name = "Łukasz 🙂"
    dead = greet.enqueue(name)
    until(lambda: dead.status() == "dead", "the job is dead")
    assert name in json.dumps(json.loads(batchq("show", dead.id, "--json")), ensure_ascii=False)
    assert name in batchq("show", dead.id)
    assert dead.id in batchq("jobs", "--state", "dead")
    assert dead.id in batchq("export", "--state", "dead")
    batchq("requeue", dead.id)
    until(lambda: dead.status() == "dead", "the job is dead again")
    batchq("purge", "--state", "dead", "--yes")
    assert dead.get() is None


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("check", "greet"),
        ("config fallback", "Windows"),
        ("doctor", "Windows has no fallback"),
        ("metrics", "batchq_"),
        ("status", "default"),
        ("workers --pid-file master.pid", "PID"),
    ],
)
def test_command_reads_the_store(pool_url, batchq, command, expected):
    assert expected in batchq(*command.split())


def test_dashboard_serves_its_pages(greet):
    ref = greet.enqueue("Zoë")
    ref.result(timeout=DEADLINE_S)
    with serving("dashboard") as get:
        get("/metrics")
        token = (state_folder(os.environ) / "dashboard-token").read_text()
        assert "default" in get(f"/?token={token}")


def test_metrics_are_served(pool_url):
    with serving("metrics") as get:
        assert "batchq_" in get("/metrics")


def test_advice_to_start_a_pool_says_where(app, batchq):
    ref = app.job(name="note", queue="unserved", result=True)(lambda: None).enqueue()
    advice = r"batchq start -q unserved`? \(in WSL or a container\)"
    try:
        with pytest.raises(TimeoutError, match=advice):
            ref.result(timeout=0.1)
        assert re.search(advice, batchq("show", ref.id))
        assert re.search(advice, batchq("doctor", code=1))
    finally:
        app.cancel(ref.id)


def test_reader_that_closes_the_pipe_is_no_error(pool_url):
    command = [sys.executable, "-m", "batchq", "status", "--watch"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.readline()
        process.stdout.close()
        assert (process.stderr.read(), process.wait()) == (b"", 0)
