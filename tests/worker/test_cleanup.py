"""A worker cleans up its files, subprocesses and descriptors as a Python program does."""

import gzip

import pytest

from tests.support.pools import on_spool
from tests.support.rig import is_running
from tests.support.snippets import time_limits_after

pytestmark = on_spool

FILES = """
import atexit, gzip

files = [open("import", "a")]


@app.on_worker_start
def start():
    files.append(open("hook", "w"))


@app.job
def write(line):
    if len(files) == 2:
        files.extend([open("job", "a"), gzip.open("job.gz", "at")])
        atexit.register(write, "exit")
    for file in files:
        print(line, file=file)
"""


@pytest.mark.parametrize("flags", [["--no-preload"], pytest.param(["-c", "2", "--threads"], marks=pytest.mark.slow)])
def test_files_are_flushed_whenever_they_were_opened(rig, flags):
    rig.app(FILES)
    rig.enqueue("write", "row")
    pool = rig.start(*flags)
    rig.until_counts(done=1)
    assert [(rig.folder / name).read_text() for name in ("import", "hook")] == ["row\n"] * 2
    assert pool.stop() == 0
    [warning] = pool.lines("fork_unsafe")
    assert "hook" in warning
    assert "Open it for appending" in warning
    assert [(rig.folder / name).read_text() for name in ("import", "hook", "job")] == ["row\nexit\n"] * 3
    assert gzip.decompress((rig.folder / "job.gz").read_bytes()) == b"row\nexit\n"


def test_output_of_a_job_is_written_at_once_without_preloading(rig):
    rig.app("""
output = open("output", "a")

@app.job(max_attempts=1)
def write():
    print(*range(10_000), file=output)
    assert not os.path.getsize("output")
""")
    rig.enqueue("write")
    rig.run_burst("--no-preload")
    assert (rig.stats().totals["completed"], len((rig.folder / "output").read_text().split())) == (1, 10_000)


def test_only_a_file_that_workers_may_share_is_reported(rig):
    rig.app("""
import gzip, tempfile

@app.on_worker_start
def start():
    own = [open(f"{os.getpid()}.txt", "w"), gzip.open(f"{os.getpid()}.gz", "wt")]
    app.files = [*own, tempfile.NamedTemporaryFile("w", dir="."), gzip.open("shared.gz", "at")]

@app.job
def write():
    for file in app.files:
        print("row", file=file, flush=True)
""")
    rig.enqueue("write")
    [warning] = rig.run_burst().lines("fork_unsafe")
    assert "shared.gz" in warning
    assert gzip.decompress((rig.folder / "shared.gz").read_bytes()) == b"row\n"


SUBPROCESSES = """
import asyncio
from batchq.worker import leftovers

leftovers.MAX_TERM_DELAY_S = 0


@app.on_worker_start
def start_server():
    app.server = subprocess.Popen(["sleep", "1000"])


@app.on_worker_stop
def stay():
    hold("exit")


@app.job(timeout=0.1, max_attempts=1)
async def convert(command):
    subprocess.run(command, shell=True)
    asyncio.get_running_loop().call_soon(note, "R")
    await asyncio.sleep(1000)


@app.job(max_attempts=1)
async def bystander():
    note("S")
    await asyncio.to_thread(hold, "begin")
    own = subprocess.Popen(["sleep", "1000"])
    note("E")
    await asyncio.to_thread(hold)
    assert (own.poll(), app.server.poll()) == (None, None)
"""
ORPHAN = "sleep 1000 & echo $! > orphan"


def until_orphan_has_ended(rig):
    """The worker stays in its stop hook, so its exit cannot be what ends the program."""
    rig.until(lambda: not is_running(int((rig.folder / "orphan").read_text())), "the program has ended")
    rig.release("exit")


def test_programs_of_an_interrupted_attempt_end_with_it(rig):
    rig.app(SUBPROCESSES + time_limits_after("R"))
    pool = rig.start("--grace", "1h")
    rig.enqueue("convert", ORPHAN)
    rig.until_counts(dead=1)
    until_orphan_has_ended(rig)

    # The program of a start hook is no reason to replace a worker.
    rig.enqueue("convert", "true")
    rig.until_counts(dead=2)
    assert len(pool.lines("recycled")) == 1


def test_concurrent_worker_holds_back_an_interrupted_job_instead_of_killing_the_programs_of_others(rig):
    rig.app(SUBPROCESSES + time_limits_after("R"))
    pool = rig.start("-c", "2", "--grace", "1h")
    rig.until_started(other := rig.enqueue("bystander"))
    rig.enqueue("convert", ORPHAN)
    rig.until(lambda: pool.lines("subprocesses_left"), "the attempt has ended")
    rig.release("begin")
    rig.until(lambda: rig.ledger.entries("E", other), "the other job has started its program")
    assert rig.stats().counts["active"] == 2
    rig.release()
    rig.until_counts(done=1, dead=1)
    until_orphan_has_ended(rig)


LEAK = """
import resource

resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))


@app.job(backoff=[0], max_attempts=10)
def leak():
    for descriptor in [*os.pipe(), *os.pipe()][1:]:
        os.close(descriptor)
"""


@pytest.mark.parametrize("flags", [[], pytest.param(["-c", "2", "--threads"], marks=pytest.mark.slow)])
def test_worker_that_is_out_of_descriptors_is_replaced(rig, flags):
    rig.app(LEAK)
    rig.enqueue_many("leak", [()] * 250)
    pool = rig.run_burst(*flags)
    assert rig.stats().totals["completed"] == 250
    assert "out of file descriptors" in pool.lines("recycled")[0]
