"""A pool forwards the files of a long outage in order, as cheaply as 0.2.0 and in bounded memory.

Run it with `-m slow -s` to see the figures. BATCHQ__TEST_FILES sets the number of files.
"""

import os
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from batchq import App
from batchq.spool.inbox_format import address_of
from tests.compat.deployment import has_commit
from tests.stores.fallback.backlog import fill
from tests.stores.redis.keys import pending
from tests.support.startup import python_path
from tests.support.waiting import DEADLINE_S, until

FILES = int(os.environ.get("BATCHQ__TEST_FILES", "200000"))
#: The cost per file of 0.2.0 grows with the number of files, so this size favors it.
BASELINE, BASELINE_FILES = "304bdf9", 20_000
SEQUENCES = 100
ROOT = Path(__file__).parents[3]

TASKS = """
import os
from batchq import App
app, out = App(), os.open("ran", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
@app.job(name="note")
def note(n):
    os.write(out, b"%d\\n" % n)
"""


class Outage:
    """Odd calls are in sequences, and the pool runs them. Even ones stay pending, so that their order can be read."""

    def __init__(self, server, prefix, folder, files):
        self.server, self.prefix, self.folder, self.files = server, prefix, folder, files
        folder.mkdir()
        (folder / "tasks.py").write_text(TASKS)
        self.app = App(server.url, prefix=prefix, spool=folder / "spool", fallback_ephemeral=True)
        self.plain_ids = []

    def spool(self):
        fill(self.folder / "spool", map(self._call, range(self.files)), to=address_of(self.app.store.destination))

    def _call(self, n):
        if n % 2:
            return "default", self.app.call("note").options(sequence=n // 2 % SEQUENCES)._new_job((n,), {}, None)
        job = self.app.call("note")._new_job((n,), {}, None)
        self.plain_ids.append(job.id)
        return "plain", job

    def forwarded(self):
        return 2 * self.server.client.llen(f"{self.prefix}:{{plain}}:pending")

    def progress(self):
        """A listing may keep more names of one queue, and the other then waits for the next listing."""
        return self.forwarded(), self.server.client.hget(f"{self.prefix}:{{default}}:meta", "enqueued")

    def ran(self):
        return [n for n in map(int, (self.folder / "ran").read_text().split()) if n >= 0]

    @contextmanager
    def pool(self, source):
        env = os.environ | {
            "PYTHONPATH": python_path(source),
            "BATCHQ_URL": self.server.url,
            "BATCHQ_PREFIX": self.prefix,
            "BATCHQ_SPOOL": str(self.folder / "spool"),
            "BATCHQ_FALLBACK_EPHEMERAL": "true",
        }
        command = [sys.executable, "-m", "batchq", "start", "-n", "8", "--log-level", "error", "tasks:app"]
        with subprocess.Popen(command, cwd=self.folder, env=env) as process:
            try:
                yield psutil.Process(process.pid)
            finally:
                process.terminate()
                try:
                    process.wait(DEADLINE_S)
                finally:
                    process.kill()

    def watch(self, master, meanwhile=lambda: None):
        """Return the master's CPU microseconds per file, and the growth of its memory in MB."""
        until(master.children, "the pool has a worker")
        began, first = sum(master.cpu_times()[:2]), self.forwarded()
        memory = [master.memory_info().rss]
        while (progress := self.progress())[0] < self.files:
            assert master.status() != psutil.STATUS_ZOMBIE
            memory.append(master.memory_info().rss)
            time.sleep(0.05)
            until(lambda: self.progress() != progress, "more files are forwarded")
            # This comes after the wait, so that its own enqueues do not count as progress.
            meanwhile()
        return (sum(master.cpu_times()[:2]) - began) / (self.files - first) * 1e6, (max(memory) - memory[0]) / 1e6


class Calls:
    """Measures the CPU time of new calls."""

    def __init__(self, app):
        note = app.call("note").options(queue="new")
        self.calls = {
            "plain": note,
            "sequence": note.options(sequence="s"),
            "sequence behind the backlog": note.options(queue="default", sequence="s"),
        }
        self.times = {name: [] for name in self.calls}

    def make(self):
        for name, call in self.calls.items():
            for _ in range(2):
                began = time.thread_time()
                call.enqueue(-1)
                self.times[name].append((time.thread_time() - began) * 1e6)

    def report(self, title):
        for name, times in self.times.items():
            times.sort()
            print(f"{title}, {name}: median {times[len(times) // 2]:.0f} us, mean {sum(times) / len(times):.0f} us")
            times.clear()


@pytest.mark.slow
@pytest.mark.process
def test_pool_forwards_a_large_spool(redis_server, prefix, tmp_path):
    if not has_commit(BASELINE):
        pytest.skip("needs git and the history of the releases")
    old = Outage(redis_server, f"{prefix}-old", tmp_path / "old", BASELINE_FILES)
    old.spool()
    (release := tmp_path / "release").mkdir()
    archive = subprocess.run(["git", "archive", BASELINE], cwd=ROOT, check=True, capture_output=True).stdout
    subprocess.run(["tar", "-x"], cwd=release, input=archive, check=True)
    with old.app, old.pool(release) as master:
        old_us, _ = old.watch(master)

    new = Outage(redis_server, prefix, tmp_path / "new", FILES)
    calls = Calls(new.app)
    for _ in range(50):
        calls.make()
        time.sleep(0.05)
    calls.report("\nBefore")
    new.spool()
    with new.app, new.pool(ROOT) as master:
        new_us, grown_mb = new.watch(master, calls.make)
        calls.report("Meanwhile")
        while len(ran := new.ran()) < FILES // 2:
            time.sleep(1)
            until(lambda: len(new.ran()) > len(ran), "more jobs run")
    print(f"Master: {new_us:.0f} us per file of {FILES}, {grown_mb:.0f} MB more. 0.2.0: {old_us:.0f} us per file")

    assert pending(redis_server, "plain", prefix) == new.plain_ids
    for sequence in range(SEQUENCES):
        assert [n for n in ran if n // 2 % SEQUENCES == sequence] == list(range(2 * sequence + 1, FILES, 2 * SEQUENCES))
    assert grown_mb < 50
