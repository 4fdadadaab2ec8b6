"""Tests for the master's control socket and the commands that use it."""

import json
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from batchq.errors import BatchqError
from batchq.master.control import MAX_CLIENTS, ask
from batchq.system.pidfile import PidFile
from tests.support.commands import CommandResult
from tests.support.pool_commands import call
from tests.support.rig import Pool, Rig
from tests.support.servers import Server
from tests.support.snippets import HELD
from tests.support.waiting import DEADLINE_S

APP = """
@app.job
def run(seconds):
    note("S")
    time.sleep(seconds)
    note("E")


@app.job
def short():
    note("S")
    note("E")
"""


def start(rig: Rig, *args: str, n: int = 2) -> tuple[Pool, str]:
    rig.app(APP + HELD)
    pid_file = str(rig.folder / "pool.pid")
    return rig.start("--pid-file", pid_file, *args, n=n), pid_file


def batchq(rig: Rig, *args: str) -> CommandResult:
    return call(rig, *args, BATCHQ_PID_FILE=str(rig.folder / "pool.pid"), BATCHQ_ENQUEUE_TIMEOUT="100ms")


def test_private_socket_serves_status_resize_quiet_reload_and_stop(redis_rig: Rig) -> None:
    pool, pid_file = start(redis_rig)
    path = f"{pid_file}.sock"
    assert os.stat(path).st_mode & 0o777 == 0o600
    job = redis_rig.enqueue("held")
    worker = redis_rig.until_started(job)
    status = ask(path, {"do": "status"})
    assert (status["pid"], status["state"], status["processes"]) == (pool.pid, "running", 2)
    [busy] = [reported for reported in ask(path, {"do": "workers"})["workers"] if reported["job"] == job]
    assert (busy["pid"], busy["state"]) == (worker, "busy")
    redis_rig.release()
    ask(path, {"do": "resize", "processes": 3})
    pool.wait_ready(3)
    for wrong in ({"do": "resize", "processes": 0}, {"do": "resize"}, {"do": "dance"}, {}):
        with pytest.raises(BatchqError, match="expected"):
            ask(path, wrong)
    ask(path, {"do": "quiet"})
    assert ask(path, {"do": "status"})["state"] == "quiet"
    ask(path, {"do": "resume"})
    ask(path, {"do": "reload"})
    redis_rig.until(lambda: ask(path, {"do": "status"}, DEADLINE_S)["reloads"] == 1, "the pool has reloaded")
    redis_rig.until(lambda: ask(path, {"do": "status"})["state"] == "running", "the reload has finished")
    assert ask(path, {"do": "status"})["pid"] == pool.pid
    redis_rig.until_counts(done=1)
    ask(path, {"do": "stop"})
    assert pool.wait() == 0
    assert not list(redis_rig.folder.glob("pool.pid*"))


def test_malformed_and_flooding_clients_do_not_disturb_the_pool(redis_rig: Rig) -> None:
    pool, pid_file = start(redis_rig)
    path = f"{pid_file}.sock"
    clients = []

    def send(data: bytes) -> socket.socket:
        client = socket.socket(socket.AF_UNIX)
        client.connect(path)
        client.settimeout(DEADLINE_S)
        client.sendall(data)
        clients.append(client)
        return client

    assert b'"ok":false' in send(b"\xff\x00{[\n").recv(1000)
    assert b'"ok":false' in send(b"[" * 3000 + b"\n").recv(1000)
    assert b'"ok":false' in send(b"[1]\n").recv(1000)
    assert b"exceeds 4096 bytes" in send(b"x" * 4097).recv(1000)
    many = send(b'{"do":"quiet"}\n{"do":"resume"}\n' * 20)
    answers = b""
    while answers.count(b"\n") < 40:
        answers += many.recv(100_000)
    send(b'{"do":')
    send(b'{"do":"status"}\n').close()

    def flood() -> None:
        non_reader = socket.socket(socket.AF_UNIX)
        non_reader.connect(path)
        non_reader.settimeout(0.5)
        clients.append(non_reader)
        try:
            for _ in range(100_000):
                non_reader.sendall(b'{"do":"status"}\n')
        except OSError:
            pass  # The master has stopped reading.

    flooding = threading.Thread(target=flood)
    flooding.start()
    for _ in range(3 * MAX_CLIENTS):
        send(b"")
    jobs = redis_rig.enqueue_many("short", [()] * 50)
    redis_rig.until_counts(done=50)
    assert ask(path, {"do": "status"})["state"] == "running"
    flooding.join()
    for client in clients:
        client.close()
    assert len(redis_rig.ledger.ends()) == len(jobs)
    assert pool.process.poll() is None
    assert not pool.lines("control_failed")
    assert pool.stop() == 0


def test_quiet_unquiet_reload_and_stop_commands_control_the_master(redis_rig: Rig) -> None:
    pool, _ = start(redis_rig)
    assert batchq(redis_rig, "quiet").code == 0
    assert pool.lines("quiet")
    assert batchq(redis_rig, "unquiet").code == 0
    assert pool.lines("going_on")
    good = (redis_rig.folder / "app.py").read_text()
    (redis_rig.folder / "app.py").write_text("from batchq import *\nraise OSError('no such volume')\n")
    done = batchq(redis_rig, "reload")
    assert done.code == 1
    assert "no such volume" in done.err
    (redis_rig.folder / "app.py").write_text(good + "# fixed\n")
    done = batchq(redis_rig, "reload")
    assert (done.code, done.out) == (0, ""), done.err
    assert f"reloaded, pid {pool.pid}" in done.err
    job = redis_rig.enqueue("run", 3600)
    redis_rig.until_started(job)
    done = batchq(redis_rig, "stop", "--wait", "300ms")
    assert done.code == 1
    assert "still" in done.err
    assert batchq(redis_rig, "stop", "--now").code == 0
    assert pool.wait() == 0
    assert redis_rig.job(job).attempt == 0
    for command in ("stop", "reload", "quiet", "unquiet"):
        done = batchq(redis_rig, command)
        assert done.code == 1
        assert "no master is running" in done.err
        assert done.err.count("\n") == 1


def test_commands_fall_back_to_signals_without_the_socket(redis_rig: Rig) -> None:
    pool, pid_file = start(redis_rig)
    os.unlink(f"{pid_file}.sock")
    assert PidFile(pid_file).holder() == pool.pid
    assert batchq(redis_rig, "quiet").code == 0
    redis_rig.until(lambda: pool.lines("quiet"), "the pool is quiet")
    assert batchq(redis_rig, "stop").code == 0
    assert pool.wait() == 0
    assert PidFile(pid_file).holder() is None


def test_stop_does_not_signal_the_process_in_a_stale_pid_file(redis_rig: Rig) -> None:
    unrelated = subprocess.Popen(["sleep", "3600"])
    try:
        (redis_rig.folder / "pool.pid").write_text(f"{unrelated.pid}\n")
        assert batchq(redis_rig, "stop", "--now").code == 1
        assert unrelated.poll() is None
    finally:
        unrelated.kill()
        unrelated.wait()


def test_socket_works_with_a_path_longer_than_a_unix_socket_address(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    folder = redis_rig.folder / ("d" * 120)
    folder.mkdir()
    pool = redis_rig.start("--pid-file", str(folder / "pool.pid"))
    assert ask(str(folder / "pool.pid.sock"), {"do": "status"})["pid"] == pool.pid
    assert pool.stop() == 0
    assert not list(folder.iterdir())


@pytest.mark.process
def test_commands_work_during_a_store_outage(durable_redis: tuple[Rig, Server]) -> None:
    rig, server = durable_redis
    pool, pid_file = start(rig)
    job = rig.enqueue("run", 3600)
    rig.until_started(job)
    status = {"do": "workers"}
    rig.until(
        lambda: "idle" in {one["state"] for one in ask(f"{pid_file}.sock", status)["workers"]}, "a worker is idle"
    )
    server.kill()
    done = batchq(rig, "workers", "--json")
    assert done.code == 0, done.err
    reported = [json.loads(line) for line in done.out.splitlines()]
    assert sorted(worker["pid"] for worker in reported) == pool.workers()
    assert [worker["job"] for worker in reported if worker["job"]] == [job]
    assert "control socket" in done.err
    done = batchq(rig, "status", "--json")
    assert done.code == 4
    assert len(json.loads(done.out)["workers"]) == 2
    done = batchq(rig, "status")
    assert "1 busy, 1 idle" in done.out
    for command, line in (("quiet", "quiet"), ("unquiet", "going_on")):
        assert batchq(rig, command).code == 0
        assert len(pool.lines(line)) == 1
    done = batchq(rig, "reload")
    assert (done.code, "waiting for the store" in done.err) == (0, True), done
    rig.until(lambda: pool.lines("took_over"), "the new master has taken over")
    old = {worker["pid"] for worker in reported}
    rig.until(lambda: set(pool.workers()) > old, "new workers start beside the old ones")
    assert batchq(rig, "stop", "--now").code == 0
    # The running job could not be released.
    assert pool.wait() == 1
    server.start()


def test_commands_find_the_master_without_a_pid_file(redis_rig: Rig) -> None:
    """They use its report in the store, but only from the project's directory."""

    def command(*args: str, cwd: Path = redis_rig.folder) -> subprocess.CompletedProcess[str]:
        line = [sys.executable, "-m", "batchq", *args]
        return subprocess.run(line, cwd=cwd, env=redis_rig.env(), capture_output=True, text=True, check=False)

    redis_rig.app(APP)
    pool = redis_rig.start()
    redis_rig.until(redis_rig.store.masters, "the master has reported")
    (other := redis_rig.folder / "other").mkdir()
    assert "no master is running" in command("stop", cwd=other).stderr
    redis_rig.app(f"{APP}\n@app.job\ndef added(): pass\n")
    assert f"reloaded, pid {pool.pid}" in command("reload").stderr
    redis_rig.enqueue("added")
    redis_rig.until_counts(done=1)
    assert f"stopped, pid {pool.pid}" in command("stop").stderr
    assert pool.wait() == 0


def run_command(rig, *args):
    line = [sys.executable, "-m", "batchq", *args]
    return subprocess.run(line, cwd=rig.folder, env=rig.env(), capture_output=True, text=True, check=False).stderr


@pytest.mark.slow_variants("flags1")
@pytest.mark.parametrize(
    ("start_flags", "stop_flags"),
    [
        ((), ()),
        (("--pid-file", "pool.pid"), ("--pid-file", "pool.pid")),
        pytest.param(("--pid-file", "pool.pid"), (), marks=pytest.mark.slow),
        pytest.param((), ("--now",), marks=pytest.mark.slow),
    ],
)
def test_stop_says_how_many_jobs_it_interrupted(redis_rig: Rig, start_flags, stop_flags) -> None:
    redis_rig.app(APP)
    pool = redis_rig.start("--shutdown-timeout", "0", *start_flags, n=3)
    for _ in range(2):
        redis_rig.until_started(redis_rig.enqueue("run", 3600))
    redis_rig.until(redis_rig.store.masters, "the master has reported")
    said = run_command(redis_rig, "stop", *stop_flags)
    assert pool.wait() == 0
    assert "interrupted 2 running jobs" in said
    assert pool.lines("stopped")[0].endswith(" interrupted=2")
    if "--now" not in stop_flags:
        for text in (said, pool.lines("interrupted")[0]):
            assert ("shutdown_timeout" in text, "`batchq reload`" in text) == (True, True)
    assert (redis_rig.store.masters(), list(redis_rig.folder.glob("pool.pid*"))) == ([], [])


@pytest.mark.slow_variants("flags1")
@pytest.mark.parametrize("flags", [(), ("--pid-file", "pool.pid")])
def test_pool_that_a_signal_has_stopped_leaves_no_report_and_no_file(redis_rig: Rig, flags) -> None:
    redis_rig.app(APP)
    pool = redis_rig.start("--shutdown-timeout", "0", *flags)
    redis_rig.until_started(redis_rig.enqueue("run", 3600))
    assert pool.stop() == 0
    assert pool.lines("stopped")[0].endswith(" interrupted=1")
    assert (redis_rig.store.masters(), list(redis_rig.folder.glob("pool.pid*"))) == ([], [])


def test_error_for_several_masters_gives_a_command_that_reaches_them(redis_rig: Rig) -> None:
    redis_rig.app(APP)
    pools = [redis_rig.start() for _ in range(2)]
    redis_rig.until(lambda: len(redis_rig.store.masters()) == 2, "both masters have reported")
    subprocess.run(["sh", "-c", run_command(redis_rig, "reload").split("`")[1]], check=True)
    redis_rig.until(lambda: all(pool.lines("took_over") for pool in pools), "both pools have reloaded")
    subprocess.run(["sh", "-c", run_command(redis_rig, "stop").split("`")[1]], check=True)
    assert [pool.wait() for pool in pools] == [0, 0]


def test_a_pid_file_in_a_missing_directory_names_the_remedy(tmp_path: Path) -> None:
    with pytest.raises(BatchqError, match="create its directory"):
        PidFile(str(tmp_path / "var" / "pool.pid")).take()
