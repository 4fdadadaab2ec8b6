"""Producers in prefork web servers store every accepted job, also if the fork skips Python's hooks as uWSGI's does."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

import httpx
import pytest

from batchq import App
from tests.support.servers import Server, die_with_parent, flavours
from tests.support.waiting import DEADLINE_S

WEB = """
import os
from batchq import App, BatchqError

app = App()
if os.environ.get("ENQUEUE_AT_IMPORT"):
    app.enqueue("work", queue="startup")


def application(environ, start_response):
    try:
        status, body = "200 OK", app.enqueue("work").id
    except BatchqError as error:
        status, body = "500 Error", str(error)
    start_response(status, [("Content-Length", str(len(body.encode()))), ("Connection", "close")])
    return [body.encode()]
"""
COMMANDS = {
    "pyuwsgi": "--master --processes 4 --module web --http-socket fd://{fd} --disable-logging",
    "gunicorn": "--preload --workers 4 --bind fd://{fd} web:application",
}

RAW_FORK = """
import asyncio, ctypes, os, signal, sys, threading, time
from batchq import App, job

app = App()
# Threads give up the interpreter lock only when they block.
sys.setswitchinterval(60)
# With the clock stopped, only the random part can distinguish the ids of two processes.
now = time.time_ns()
time.time_ns = lambda: now


def enqueue():
    app.enqueue("work")
    app.call("work").enqueue_many([(), ()])
    asyncio.run(app.call("work").aenqueue())


def take_locks():
    for lock in (job._ids.get()._lock, app.producer.lock, app.producer._fallback._drain_lock.get()):
        lock.acquire()


enqueue()
holder = threading.Thread(target=take_locks)
holder.start()
holder.join()
# No thread may be waiting for the interpreter lock at the fork. In `_take_calls`, the bridge thread is idle.
while {frame.f_code.co_name for frame in sys._current_frames().values()} != {"<module>", "_take_calls"}:
    time.sleep(0.001)
for _ in range(3):
    if (pid := ctypes.PyDLL(None).fork()) == 0:
        signal.alarm(60)
        enqueue()
        app.close()
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0
os._exit(0)
"""


@pytest.fixture
def server(tmp_path, monkeypatch):
    server = Server(flavours()[0])
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BATCHQ_URL", server.url)
    monkeypatch.setenv("BATCHQ_SPOOL", str(tmp_path / "spool"))
    monkeypatch.setenv("BATCHQ_FALLBACK_EPHEMERAL", "true")
    yield server
    server.stop()


@contextlib.contextmanager
def redis_is(state, server):
    """Run the block with Redis up or down, then forward what was spooled."""
    with pytest.MonkeyPatch.context() as patch:
        if state == "down":
            server.kill()
            patch.setenv("BATCHQ_ENQUEUE_TIMEOUT", "50ms")
        yield
    if state == "down":
        server.start()
    subprocess.run([sys.executable, "-m", "batchq", "spool", "forward"], check=True)


def post(program, count):
    """Start the web server and return its responses to `count` concurrent requests."""
    if os.environ.get("CI") != "true" and find_spec(program) is None:
        pytest.skip(f"{program} is not installed; install the test-apps extra")
    Path("web.py").write_text(WEB)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, url = listener.fileno(), f"http://127.0.0.1:{listener.getsockname()[1]}"
        command = [Path(sys.executable).with_name(program), *COMMANDS[program].format(fd=fd).split()]
        process = subprocess.Popen(command, pass_fds=[fd], start_new_session=True, preexec_fn=die_with_parent)
    try:
        with httpx.Client(timeout=DEADLINE_S, trust_env=False) as client, ThreadPoolExecutor(8) as threads:
            return list(threads.map(client.post, [url] * count))
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def stored_ids():
    with App() as app:
        return sorted(job.id for job in app.jobs(queue="default"))


@pytest.mark.slow_variants("up")
@pytest.mark.process
@pytest.mark.parametrize("state", ["up", "down"])
def test_fork_without_hooks_resets_ids_locks_and_threads(server, state):
    with redis_is(state, server):
        subprocess.run([sys.executable, "-c", RAW_FORK], check=True)
    assert len(stored_ids()) == 4 * 4


@pytest.mark.slow_variants("-up|gunicorn")
@pytest.mark.process
@pytest.mark.parametrize("state", ["up", "down"])
@pytest.mark.parametrize("program", COMMANDS)
def test_every_accepted_job_reaches_redis(server, monkeypatch, program, state):
    monkeypatch.setenv("ENQUEUE_AT_IMPORT", "1")
    with redis_is(state, server):
        responses = post(program, 120)
    assert stored_ids() == sorted(response.text for response in responses)


@pytest.mark.slow_variants("pyuwsgi")
@pytest.mark.process
@pytest.mark.parametrize("program", COMMANDS)
def test_every_accepted_job_reaches_the_spool(tmp_path, monkeypatch, program):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BATCHQ_URL", f"spool:{tmp_path / 'spool'}")
    responses = post(program, 120)
    assert stored_ids() == sorted(response.text for response in responses)


@pytest.mark.process
def test_spool_opened_before_uwsgi_forks_names_the_remedy(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BATCHQ_URL", f"spool:{tmp_path / 'spool'}")
    monkeypatch.setenv("ENQUEUE_AT_IMPORT", "1")
    [response] = post("pyuwsgi", 1)
    assert response.status_code == 500
    assert "lazy-apps" in response.text
    assert "py-call-uwsgi-fork-hooks" in response.text
