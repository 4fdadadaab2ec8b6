"""Handlers that change the state of their process, share its connections, or cannot write output."""

import contextlib
import os
import re
import signal
import subprocess
import sys

import psutil
import pytest

from tests.support.facilities import needs_dev_full, needs_proc
from tests.support.pool_commands import server_of
from tests.support.pools import on_spool
from tests.support.rig import Rig, is_running
from tests.support.servers import flavours
from tests.worker.faulty_app import HEAD

PROCESS_CHANGES = """
import gc, locale, random, socket

def _keep(*args):
    _keep.things = [*getattr(_keep, "things", []), *args]

@kind
def ignores_signals():
    for number in (signal.SIGTERM, signal.SIGALRM, signal.SIGCHLD, signal.SIGUSR1, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)

@kind
def masks_all_signals():
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())

@kind
def sets_a_timer():
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)

@kind
def makes_a_session():
    try:
        os.setsid()
    except PermissionError:
        pass

@kind
def removes_its_cwd():
    import tempfile
    folder = tempfile.mkdtemp()
    os.chdir(folder)
    os.rmdir(folder)

@kind
def umask():
    os.umask(0o777)

@kind
def clears_the_environment():
    os.environ.clear()

@kind
def socket_timeout():
    socket.setdefaulttimeout(0.001)

@kind
def seeds():
    random.seed(1)

@kind
def little_recursion():
    sys.setrecursionlimit(60)

@kind
def no_gc():
    gc.disable()

@kind
def leaves_threads():
    for _ in range(5):
        threading.Thread(target=time.sleep, args=(600,)).start()

@kind
def leaves_a_pool():
    import multiprocessing
    _keep(multiprocessing.get_context("fork").Pool(2))

@kind
def sets_a_wakeup_fd():
    signal.set_wakeup_fd(-1)

@kind
def sets_a_trace():
    sys.settrace(lambda *_: None)

@app.job(result=True)
def misbehaves(name):
    note("S")
    KINDS[name]()
    note("E")

@app.job(timeout=0.4, max_attempts=1)
def too_long():
    note("S")
    time.sleep(3600)
"""


#: Changes to the interpreter alone share a test. Changes to signals, processes and files each get their own.
TOGETHER = ("clears_the_environment", "socket_timeout", "seeds", "little_recursion", "no_gc", "sets_a_trace")
CHANGE_GROUPS = [(name,) for name in re.findall(r"@kind\ndef (\w+)", PROCESS_CHANGES) if name not in TOGETHER] + [
    TOGETHER
]


@pytest.mark.slow_variants("ignores|session|umask|timer|removes_its_cwd|leaves_a_pool|sets_a_wakeup_fd")
@pytest.mark.parametrize(
    ("rig", "changes"),
    [*(("spool", group) for group in CHANGE_GROUPS), (flavours()[0], TOGETHER)],
    indirect=["rig"],
    ids=lambda value: value if isinstance(value, str) else value[0],
)
def test_changes_to_the_process_do_not_affect_later_jobs_timeouts_or_shutdown(
    rig: Rig, changes: tuple[str, ...]
) -> None:
    rig.app(HEAD + PROCESS_CHANGES)
    for change in changes:
        rig.enqueue("misbehaves", change)
    rig.enqueue_many("work", [(n,) for n in range(20)])
    pool = rig.start("--grace", "200ms", "--shutdown-timeout", "300ms", n=1, ready=False)
    rig.until_counts(done=20 + len(changes))
    late = rig.enqueue("too_long")
    rig.until_counts(dead=1)
    assert rig.job(late).reason == "timed_out"
    rig.enqueue("misbehaves", changes[0])
    rig.until_counts(done=21 + len(changes))
    assert pool.stop() == 0


CLIENT = """
import redis

client = redis.Redis.from_url(os.environ["BATCHQ_URL"])
pipe = client.pipeline()
client.set("mine", 0)

@app.job
def counts(n):
    note("S")
    client.incr("mine")
    pipe.set(f"own-{n}", n).get(f"own-{n}")
    assert pipe.execute() == [True, str(n).encode()]
    note("E")
"""


def test_redis_client_opened_before_the_fork_receives_its_own_replies(redis_rig: Rig) -> None:
    rig = redis_rig
    rig.app(HEAD + CLIENT)
    ids = rig.enqueue_many("counts", [(n,) for n in range(400)])
    pool = rig.start("--max-jobs", "60", n=4, ready=False)
    rig.until_counts(done=len(ids), dead=0, retried=0)
    client = server_of(rig)
    assert int(client.get("mine")) == len(ids)
    assert not pool.lines("worker_died")
    assert not pool.lines("worker_failed")
    assert pool.stop() == 0


GRANDCHILD = """
@app.job
def starts_one():
    note("S")
    child = subprocess.Popen(["setsid", "sleep", "300"], close_fds=False, stdin=subprocess.DEVNULL)
    open("pid", "w").write(str(child.pid))
    os.rename("pid", "grandchild.pid")
    note("E")
"""


@needs_proc
def test_detached_grandchild_inherits_no_descriptor_of_the_pool(rig: Rig) -> None:
    rig.app(HEAD + GRANDCHILD)
    pid_file = str(rig.folder / "pool.pid")
    pool = rig.start("--pid-file", pid_file, n=2)
    rig.enqueue("starts_one")
    rig.until_counts(done=1)
    grandchild = int((rig.folder / "grandchild.pid").read_text())
    try:
        rig.until(lambda: psutil.Process(grandchild).name() == "sleep", "the grandchild has called exec")
        # Until then it opens and closes libraries and locales.
        rig.until(lambda: psutil.Process(grandchild).status() == psutil.STATUS_SLEEPING, "it sleeps")
        held = [os.readlink(f"/proc/{grandchild}/fd/{fd}") for fd in os.listdir(f"/proc/{grandchild}/fd")]
        # Only a file's own name counts, because the temporary folder may have any name.
        pattern = r"socket:|pipe:|anon_inode|.*(pool\.pid|\.lock|queue\.db|gate)[^/]*$"
        mine = [name for name in held if re.match(pattern, name)]
        assert not mine, held
        assert pool.stop() == 0
        second = rig.start("--pid-file", pid_file, n=1)
        rig.until_started(rig.enqueue("work"))
        assert second.stop() == 0
    finally:
        if is_running(grandchild):
            os.kill(grandchild, signal.SIGKILL)


PRINTS = """
@app.job
def prints():
    note("S")
    for _ in range(200):
        print("x" * 1000)
        print("y" * 1000, file=sys.stderr)
    sys.stdout.flush()
    note("E")
"""


def fill_pipe(pipe: int) -> None:
    """Fill the pipe's buffer."""
    os.set_blocking(pipe, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(pipe, b"x" * 4096)
    os.set_blocking(pipe, True)


@pytest.mark.slow_variants("leaves|full|all closed")
@on_spool
@pytest.mark.parametrize(
    "kind", ["reader leaves", "nobody reads", "all closed", pytest.param("full disk", marks=needs_dev_full)]
)
def test_unwritable_stdout_and_stderr_stop_no_job(rig: Rig, kind: str) -> None:
    rig.app(HEAD + PRINTS)
    ids = [*rig.enqueue_many("prints", [()] * 10), *rig.enqueue_many("work", [()] * 60)]
    read, write = os.pipe()
    command = [sys.executable, "-m", "batchq", "start", "app:app", "-n", "2", "--log-level", "debug", "--burst"]
    if kind == "all closed":
        command = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *command]
    if kind == "nobody reads":
        fill_pipe(write)
    with open("/dev/full" if kind == "full disk" else os.devnull, "wb") as file:
        target = write if kind in ("reader leaves", "nobody reads") else file
        pool = subprocess.Popen(command, cwd=rig.folder, env=rig.env(), stdout=target, stderr=target)
    try:
        os.close(write)
        if kind == "reader leaves":
            os.read(read, 10)
            os.close(read)
        rig.until_counts(done=len(ids), active=0)
        assert pool.wait() == 0
    finally:
        pool.kill()
        pool.wait()
    assert (rig.stats().totals["crashed"], rig.stats().totals["retried"]) == (0, 0)
    assert len(rig.ledger.starts()) == len(ids)
