"""Durability and privacy of spool files, checked with real processes and file systems."""

import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import psutil
import pytest

from batchq.spool.disk.layout import prepare
from tests.support.outages import DURABLE
from tests.support.pool_commands import call
from tests.support.proxy import Proxy
from tests.support.rig import Rig, is_stopped
from tests.support.servers import Server, free_port
from tests.support.snippets import ALWAYS_SHORT
from tests.support.waiting import DEADLINE_S, let_pass
from tests.support.wallclock import WallClock

APP = """
@app.job
def work(*args):
    note("S")
    note("E")
"""

CALLS = "openat,write,pwrite64,fsync,fdatasync,rename,renameat,renameat2,link,linkat,unlink"


@pytest.fixture
def redis_down() -> dict[str, str]:
    """The environment of a producer whose Redis is unreachable."""
    url = f"redis://127.0.0.1:{free_port()}/0"
    return {"BATCHQ_URL": url, "BATCHQ_FALLBACK_EPHEMERAL": "1", "BATCHQ_ENQUEUE_TIMEOUT": "50ms"}


def can_trace() -> bool:
    """Return whether strace can trace a child process on this host."""
    return (
        bool(shutil.which("strace")) and subprocess.run(["strace", "-qq", "true"], capture_output=True).returncode == 0
    )


def traced(
    rig: Rig,
    *args: str,
    trace: str = CALLS,
    inject: str = "",
    umask: int = -1,
    everything: bool = False,
    **env: str,
) -> tuple[int, list[str]]:
    """Exit code and successful system calls of `batchq ARGS...`. By default, only calls on the spool are returned."""
    out = rig.folder / "trace"
    extra = ["-e", f"inject={inject}"] if inject else []
    command = [
        "strace",
        "-f",
        "--seccomp-bpf",
        "-y",
        "-qq",
        # Without a status filter, strace splits a call over two lines if another process makes one meanwhile.
        "--successful-only",
        "-e",
        f"trace={trace}",
        *extra,
        "-o",
        str(out),
        sys.executable,
        "-m",
        "batchq",
    ]
    ran = subprocess.run(
        [*command, *args],
        cwd=rig.folder,
        env=rig.env(**env),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        umask=umask,
    )
    assert "Traceback" not in ran.stderr, ran
    lines = out.read_text().splitlines()
    return ran.returncode, [line for line in lines if everything or "/fallback" in line or "/spool" in line]


def matching_lines(lines: list[str], pattern: str) -> list[int]:
    return [n for n, line in enumerate(lines) if re.search(pattern, line)]


@pytest.mark.slow_variants("(?<!spool)-one|spool-many")
@pytest.mark.skipif(not can_trace(), reason="needs strace and permission to trace")
@pytest.mark.parametrize("jobs", ["one", "many"])
def test_accepted_job_is_synced_to_disk_before_the_command_succeeds(
    rig: Rig, jobs: str, redis_down: dict[str, str]
) -> None:
    (rig.folder / "rows.ndjson").write_text('{"n": 1}\n' * 100)
    args = (
        ["enqueue", "work", "--no-check"] if jobs == "one" else ["import", "rows.ndjson", "--job", "work", "--no-check"]
    )
    if rig.kind == "spool":
        code, lines = traced(rig, *args)
        assert code == 0
        writes, flushes = (
            matching_lines(lines, r"pwrite64\(\d+<[^>]*queue\.db-wal>"),
            matching_lines(lines, r"f(data)?sync\(\d+<[^>]*-wal>"),
        )
        assert writes
        assert flushes
        assert flushes[-1] > writes[-1]
        return
    if jobs == "many":
        pytest.skip("an import waits for Redis instead of spooling")
    code, lines = traced(rig, *args, **redis_down)
    assert code == 0
    [moved] = matching_lines(lines, r"(rename|link)[a-z0-9]*\(.*inbox/new/")
    [written] = matching_lines(lines, r"write\(\d+<[^>]*inbox/tmp/")
    flushed = matching_lines(lines, r"f(data)?sync\(\d+<[^>]*inbox/tmp/[^>]+>")
    folder = matching_lines(lines, r"f(data)?sync\(\d+<[^>]*inbox/new>")
    assert written < flushed[0] < moved < folder[-1]


@pytest.mark.skipif(not can_trace(), reason="needs strace and permission to trace")
def test_enqueue_fails_if_fsync_fails(rig: Rig, redis_down: dict[str, str]) -> None:
    env = {} if rig.kind == "spool" else redis_down
    assert call(rig, "enqueue", "work", **env).code == 0
    code, _ = traced(rig, "enqueue", "work", "--no-check", inject="fsync,fdatasync:error=EIO", **env)
    assert code not in (0, 2)
    if rig.kind != "spool":
        inbox = rig.folder / "fallback" / "inbox"
        assert len(list((inbox / "new").iterdir())) == 1
        assert not list((inbox / "tmp").iterdir())


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system with 3 MB beyond the space that is reserved for acknowledgements."""
    folder = tmp_path / "disk"
    folder.mkdir()
    options = ["mount", "-t", "tmpfs", "-o", "size=19m,mode=700", "tmpfs", str(folder)]
    if os.geteuid() != 0 or subprocess.run(options, capture_output=True).returncode != 0:
        pytest.skip("needs permission to mount a tmpfs")
    yield folder
    subprocess.run(["umount", "-l", str(folder)], check=True)


def test_full_disk_rejects_new_jobs_and_keeps_accepted_ones(
    redis_rig: Rig, small_disk: Path, redis_down: dict[str, str]
) -> None:
    rig = redis_rig
    rig.app(APP + "\nimport sys\n")
    spool = small_disk / "spool"
    (rig.folder / "fill.py").write_text(
        """
from app import app
import sys
good = bad = 0
errors = set()
for _ in range(2000):
    try:
        app.enqueue("work", ["x" * 5000])
        good += 1
    except Exception as error:
        bad += 1
        errors.add(f"{type(error).__name__}: {error}"[:300])
        if bad >= 30:
            break
print(good, bad, *errors, sep="\\n")
"""
    )
    env = {**redis_down, "BATCHQ_SPOOL": str(spool)}
    ran = subprocess.run(
        [sys.executable, "fill.py"], cwd=rig.folder, env=rig.env(**env), capture_output=True, text=True
    )
    good, bad, *errors = ran.stdout.splitlines()
    assert ran.returncode == 0, ran
    assert int(good) > 50
    assert int(bad) == 30
    assert all("Store" in error and re.search("space|full|room", error) for error in errors), errors
    refused = call(rig, "enqueue", "work", "--args", '["' + "x" * 5000 + '"]', **env)
    assert refused.code not in (0, 2)
    assert str(spool) in refused.err
    assert not list((spool / "inbox" / "tmp").iterdir())
    local_env = {"BATCHQ_SPOOL": str(spool), "BATCHQ_FALLBACK_EPHEMERAL": "1"}
    call(rig, "enqueue", "work", **local_env).ended(0)
    ran = call(rig, "spool", "forward", "--all", **local_env)
    assert ran.code == 0, ran
    rig.run_burst(n=2, **local_env)
    assert rig.stats().totals["completed"] == int(good) + 1


# -- forwarding --------------------------------------------------------------------------------------------------------


def write_inbox_files(rig: Rig, names: Iterable[str], job: str = "work") -> Path:
    """Write a file with one job for each name, without syncing, and return the inbox folder."""
    prepare(str(rig.folder / "fallback"), ledger=False)
    inbox = rig.folder / "fallback" / "inbox"
    for name in names:
        (inbox / "tmp" / "x").write_text(f'{{"job": "{job}"}}\n')
        os.rename(inbox / "tmp" / "x", inbox / "new" / name)
    return inbox


def count_files(folder: Path) -> int:
    return len(os.listdir(folder))


@pytest.mark.parametrize("size", [400, pytest.param(100_000, marks=pytest.mark.slow)])
def test_concurrent_masters_and_forwarders_forward_a_backlog_once(
    redis_rig: Rig, size: int, redis_down: dict[str, str]
) -> None:
    rig = redis_rig
    rig.app(APP)
    inbox = write_inbox_files(rig, (f"backlog-{n:06}" for n in range(size)))
    pools = [rig.start("--fallback-ephemeral", n=1, ready=False) for _ in range(2)]
    extra = {"BATCHQ_FALLBACK_EPHEMERAL": "1"}
    command = [sys.executable, "-m", "batchq", "spool", "forward", "--all"]
    forwarder = subprocess.Popen(command, cwd=rig.folder, env=rig.env(**extra), stderr=subprocess.PIPE)
    for n in range(5):
        call(rig, "enqueue", "work", **redis_down)
        write_inbox_files(rig, [f"late-{n}"])
    _, stderr = forwarder.communicate(timeout=900)
    assert b"Traceback" not in stderr
    # With --all, the jobs that were spooled for the unreachable server are forwarded too.
    call(rig, "spool", "forward", "--all", **extra).ended(0)
    rig.until(
        lambda: count_files(inbox / "new") + count_files(inbox / "work") == 0, "all files are forwarded", within=90
    )
    assert all(psutil.Process(pool.pid).memory_info().rss < 150 << 20 for pool in pools)
    rig.until_counts(done=size + 10, active=0, pending=0, within=90)
    assert len({entry.job for entry in rig.ledger.starts()}) == len(rig.ledger.starts()) == size + 10
    assert rig.stats().totals["forwarded"] == size + 10
    assert count_files(inbox / "bad") == 0
    assert all(pool.wait_ready(1).stop() == 0 for pool in pools)
    assert not any("Traceback" in pool.log() for pool in pools)


@pytest.mark.skipif(not can_trace(), reason="needs strace and permission to trace")
def test_inbox_is_not_listed_again_for_each_forwarded_file(redis_rig: Rig) -> None:
    size = 1200
    write_inbox_files(redis_rig, (f"backlog-{n:06}" for n in range(size)))
    code, lines = traced(redis_rig, "spool", "forward", trace="getdents64", BATCHQ_FALLBACK_EPHEMERAL="1")
    assert code == 0
    assert redis_rig.stats().counts["pending"] == size
    assert 0 < sum("/inbox/" in line for line in lines) < size / 10


def test_forwarder_forwards_each_job_once_despite_kills_and_lost_replies(redis_rig: Rig) -> None:
    rig = redis_rig
    rig.app(APP + ALWAYS_SHORT)
    rng = random.Random(5)
    size = 1000
    inbox = write_inbox_files(rig, (f"backlog-{n:06}" for n in range(size)))
    pool = rig.start("--no-fallback", n=2)
    command = [sys.executable, "-m", "batchq", "spool", "forward", "--watch"]
    cuts = 0

    def cut(frame: bytes) -> bool:
        nonlocal cuts
        lost = (not cuts and proxy.replies >= 15) or rng.random() < 1 / 250
        cuts += lost
        return lost

    def left() -> int:
        return count_files(inbox / "new") + count_files(inbox / "work")

    with Proxy(int(rig.url.rsplit(":", 1)[1].split("/")[0])) as proxy:
        env = rig.env(BATCHQ_URL=proxy.url, BATCHQ_FALLBACK_EPHEMERAL="1")
        for turn in range(1, 4):
            # Odd turns kill the forwarder after some replies, even turns after it has removed some files.
            sent, gone = proxy.replies + rng.randint(20, 300), left() - rng.randint(1, 100)
            proxy.cut = cut if turn % 2 else None
            child = subprocess.Popen(command, cwd=rig.folder, env=env, stdout=subprocess.DEVNULL)
            try:
                # A fast forwarder may finish before the first check.
                rig.until(
                    lambda: not left() or (proxy.replies >= sent if turn % 2 else left() <= gone),  # noqa: B023
                    "the forwarder has made progress",
                )
            finally:
                child.kill()
                child.wait()
        proxy.cut = None
        assert left() < size
        assert cuts
        call(rig, "spool", "forward", BATCHQ_URL=proxy.url, BATCHQ_FALLBACK_EPHEMERAL="1").ended(0)
    assert left() == 0
    rig.until_counts(done=size, active=0, pending=0)
    assert len({entry.job for entry in rig.ledger.starts()}) == len(rig.ledger.starts()) == size
    assert count_files(inbox / "bad") == 0
    assert pool.stop() == 0


# -- producers that die ------------------------------------------------------------------------------------------------

PRODUCER = """
import os, signal, sys, time
from app import app
import batchq.spool.disk.fs as fs

if len(sys.argv) > 1:
    # Stop after the file is written, but before it is renamed.
    fs.passed = lambda point: os.kill(os.getpid(), signal.SIGSTOP) if point == sys.argv[1] else None
for n in range(1 if len(sys.argv) > 1 else 10**6):
    time.sleep(n / 10_000)
    print(app.enqueue("work", [n]).id, flush=True)
"""


def test_killed_or_stopped_producers_leave_no_partial_jobs(rig: Rig, redis_down: dict[str, str]) -> None:
    """A recent temporary file is left alone, and one that is days old is removed."""
    rig.app(APP)
    (rig.folder / "producer.py").write_text(PRODUCER)
    env = rig.env(**({} if rig.kind == "spool" else redis_down))
    rng = random.Random(11)
    accepted: set[str] = set()
    producers = [
        subprocess.Popen([sys.executable, "producer.py"], cwd=rig.folder, env=env, stdout=subprocess.PIPE, text=True)
        for _ in range(3)
    ]
    for producer in producers:
        assert producer.stdout is not None
        accepted |= {producer.stdout.readline().strip() for _ in range(rng.randint(1, 25))}
        producer.kill()
        # Complete lines printed before the kill count as accepted. A partial line does not.
        rest = producer.stdout.read()
        accepted |= set(rest[: rest.rfind("\n") + 1].split())
        producer.wait()
    root = rig.folder / ("spool" if rig.kind == "spool" else "fallback")
    tmp = root / "inbox" / "tmp"
    call(rig, "enqueue", "work", **({} if rig.kind == "spool" else redis_down)).ended(0)
    old = [tmp / "0006530c1a2b3c4d-77-1.1.ndjson", tmp / "somebodys.json"]
    for path in old:
        path.write_text('{"job": "wo')
        os.utime(path, (time.time() - 3 * 86_400,) * 2)
    (root / "inbox" / "new" / "foreign.txt").write_text("not a job file")
    recent = set(os.listdir(tmp)) - {path.name for path in old}
    stopped = None
    if rig.kind != "spool":
        stopped = subprocess.Popen(
            [sys.executable, "producer.py", "P2"], cwd=rig.folder, env=env, stdout=subprocess.PIPE, text=True
        )
        rig.until(lambda: stopped is not None and is_stopped(stopped.pid), "the producer has stopped during a write")
    local_env = {"BATCHQ_FALLBACK_EPHEMERAL": "1"}
    if rig.kind != "spool":
        assert "1 files were rejected" in call(rig, "spool", "forward", "--all", **local_env).ended(1).err
    pool = rig.start(n=2, **local_env)
    rig.until(lambda: count_files(root / "inbox" / "bad") == 2, "the invalid file is rejected with its reason")
    rig.until(lambda: accepted <= {entry.job for entry in rig.ledger.ends()}, "all accepted jobs have run")
    rig.until_counts(active=0, pending=0)
    starts = [entry.job for entry in rig.ledger.starts()]
    assert len(accepted) + 1 <= len(starts) == len(set(starts)) <= len(accepted) + 1 + len(producers)
    rig.until(lambda: not any(path.exists() for path in old), "the old temporary files are removed")
    if stopped is not None:
        assert len(set(os.listdir(tmp)) - recent) == 1
        stopped.send_signal(signal.SIGCONT)
        late = stopped.communicate(timeout=DEADLINE_S)[0].strip()
        assert stopped.returncode == 0
        call(rig, "spool", "forward", "--all", **local_env).ended(0)
        rig.until(lambda: rig.ledger.ends(late), "the resumed producer's job has run")
        assert len(rig.ledger.starts(late)) == 1
    assert set(os.listdir(tmp)) == recent
    assert [path.read_text() for path in (root / "inbox" / "bad").glob("*foreign.txt")] == ["not a job file"]
    assert pool.stop() == 0


def test_delays_count_from_the_call_across_an_outage_with_clock_skew(
    serve: Callable[..., Server], rig_on: Callable[..., Rig]
) -> None:
    server = serve(*DURABLE)
    rig = rig_on(server)
    rig.app(APP)
    host = {**WallClock(rig.folder, 7200).env(), "BATCHQ_FALLBACK_EPHEMERAL": "1"}
    server.kill()
    enqueued_at: dict[str, float] = {}

    def spool_job(*args: str) -> str:
        began = time.time()
        job = call(rig, "enqueue", "work", *args, BATCHQ_ENQUEUE_TIMEOUT="50ms", **host).ended(0).out.strip()
        enqueued_at[job] = began
        return job

    far = spool_job("--in", "1h")
    overdue = spool_job("--in", "300ms")
    urgent = spool_job("--in", "200ms", "--priority", "9")
    past = spool_job("--at", "2020-01-01T00:00:00Z")
    let_pass(1)
    server.start()
    pool = rig.start(n=1, **host)
    rig.until_counts(done=3, delayed=1)
    at = {entry.job: entry.at_ns / 1e9 for entry in rig.ledger.starts()}
    assert at.keys() == {urgent, overdue, past}
    assert at[urgent] < at[overdue]
    # The delay counts from the call, not from the forwarding. The forwarder's own call may add to it.
    job = rig.job(far)
    assert enqueued_at[far] - 0.1 < job.since_ms / 1000 - 3600 < time.time() - 1
    assert '": -' not in json.dumps(call(rig, "status", "--json", **host).ended(0).json)
    assert pool.stop() == 0


# -- file permissions -------------------------------------------------------------------------------------------------

CREATED = re.compile(r'(openat|mkdir|mkdirat|mknod|mknodat)\((?:AT_FDCWD[^,]*, )?"([^"]+)".*?\b(0[0-7]{3})\)? += [0-9]')
MOVED = re.compile(r'(?:rename|link)\("([^"]+)", "([^"]+)"\) = 0')


def creation_modes(lines: Iterable[str]) -> dict[str, str]:
    """Map each created path to its system call and mode. A renamed file keeps those of its source."""
    modes: dict[str, str] = {}
    for line in lines:
        if found := MOVED.search(line):
            modes.setdefault(found[2], modes.get(found[1], "?"))
        elif ("openat" not in line or "O_CREAT" in line) and (found := CREATED.search(line)):
            modes.setdefault(found[2], f"{found[1]} {found[3]}")
    return modes


@pytest.mark.skipif(not can_trace(), reason="needs strace and permission to trace")
def test_files_with_job_data_are_created_private_even_with_umask_0(rig: Rig, redis_down: dict[str, str]) -> None:
    rig.app(APP.replace("*args", "*args, **kwargs"))
    (rig.folder / "rows.csv").write_text("a,b\n1,2\n3\n")
    calls = "openat,mkdir,mkdirat,mknod,mknodat,rename,link"
    runs: list[tuple[list[str], int, dict[str, str]]] = [
        (["enqueue", "work", "--no-check"], 0, redis_down if rig.kind != "spool" else {}),
        (["import", "rows.csv", "--job", "work", "--no-check"], 1, {}),
        (["start", "app:app", "-n", "1", "--burst", "--pid-file", "pool.pid"], 0, {"BATCHQ_FALLBACK": "0"}),
    ]
    # Use a spool that does not exist yet, so that its creation is traced.
    new = {"BATCHQ_URL": f"spool:{rig.folder / 'spool-of-its-own'}"} if rig.kind == "spool" else {}
    traces: list[str] = []
    for args, wanted, extra in runs:
        code, lines = traced(rig, *args, trace=calls, umask=0, everything=True, **new, **extra)
        assert code == wanted, (args, code)
        traces += lines
    home = str(rig.folder)
    modes = {
        path: how for path, how in creation_modes(traces).items() if path.startswith(home) or not path.startswith("/")
    }
    # The pid file holds no job data, so it may be public.
    assert modes.pop("pool.pid") == "openat 0644"
    assert any(path.endswith(".rejects.ndjson") for path in modes), modes
    assert any(path.endswith("pool.pid.board") for path in modes), modes
    assert any("/inbox/new/" in path or path.endswith("queue.db") for path in modes), modes
    assert set(modes.values()) <= {"openat 0600", "mkdir 0700", "mknod 0600", "mknodat 0600"}, modes
    for path in rig.folder.rglob("*"):
        if str(path).startswith((f"{home}/spool", f"{home}/fallback")) or "rejects" in path.name:
            assert path.lstat().st_mode & 0o077 == 0, path
