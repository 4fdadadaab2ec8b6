"""A CSV import and a pool of eight workers account for every row across a killed worker and a killed Redis."""

import contextlib
import os
import signal
import subprocess
import sys
from collections import Counter

import pytest

from batchq import App
from tests.support.servers import Server, die_with_parent, flavours
from tests.support.waiting import until

TASKS = """
import functools, os, time
from batchq import App, fixed

app = App()


@functools.cache
def output():
    return open(f"{os.getpid()}.rows", "ab", buffering=0)


@app.job(backoff=fixed(0.1))
def load(number, note):
    if note == "block" and not os.path.lexists("blocked"):
        os.symlink(str(os.getpid()), "blocked")
        time.sleep(600)
    output().write(f"{number}\\n".encode())
"""


@pytest.mark.parametrize(
    "rows", [pytest.param(10_000, marks=pytest.mark.process), pytest.param(1_000_000, marks=pytest.mark.chaos)]
)
def test_every_row_is_accounted_for(rows, tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS)
    lines = (f"{number},{'block' if number == rows // 10 else 'plain'}\n" for number in range(rows))
    (tmp_path / "rows.csv").write_text("number,note\n" + "".join(lines))

    with contextlib.ExitStack() as stack:
        server = Server(flavours()[0], "--appendonly", "yes", "--appendfsync", "always")
        stack.callback(server.stop)
        app = stack.enter_context(App(server.url, fallback=None))
        # The limit keeps the import from finishing before the failures happen.
        limit = str(rows // 10)
        env = os.environ | {"BATCHQ_URL": server.url, "BATCHQ_SPOOL": str(tmp_path / "spool")}

        def batchq(*args):
            command = [sys.executable, "-m", "batchq", *args]
            process = subprocess.Popen(command, cwd=tmp_path, env=env, preexec_fn=die_with_parent)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def totals():
            return app.store.stats("default").totals

        pool = batchq("start", "-n", "8", "tasks:app")
        importer = batchq("import", "--no-check", "rows.csv", "--job", "load", "--max-pending", limit)
        until((tmp_path / "blocked").is_symlink, "a worker blocks in its job", 300)
        os.kill(int(os.readlink(tmp_path / "blocked")), signal.SIGKILL)
        server.kill()
        server.start()

        assert importer.wait() == 0
        until(lambda: totals()["completed"] >= rows, "all rows are completed", 600)
        pool.terminate()
        assert pool.wait() == 0
        assert [totals()[name] for name in ("enqueued", "completed", "dead")] == [rows, rows, 0]
        assert not any(app.store.stats("default").counts.values())

    runs = Counter(int(line) for path in tmp_path.glob("*.rows") for line in path.read_bytes().split())
    assert runs.keys() == set(range(rows))
    # Only jobs that the killed worker had finished but not acknowledged run twice: at most two prefetches.
    assert runs.total() - rows <= 2 * 128
