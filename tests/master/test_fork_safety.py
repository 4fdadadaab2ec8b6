"""Tests for forking workers while the app's threads hold locks."""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.pools import on_spool
from tests.support.rig import Rig
from tests.support.snippets import override

pytestmark = pytest.mark.cold

THREADS = """
import logging, random

class Busy(logging.Handler):
    def emit(self, record):
        self.format(record)

logging.getLogger("busy").addHandler(Busy())


def chatter():
    while True:
        # The reader is slow, so this call blocks most of the time.
        print("x" * 20_000, file=sys.stderr)
        logging.getLogger("busy").warning("line %s", random.random())
        __import__("json").dumps({})


for _ in range(2):
    threading.Thread(target=chatter, daemon=True).start()


@app.job
def logs():
    note("S")
    logging.getLogger("busy").warning("mine %s", random.random())
    print("mine", file=sys.stderr)
    import http.client
    note("E")
"""


@contextmanager
def slow_reader(fifo: Path) -> Iterator[None]:
    """Read from a FIFO slowly, in a background thread."""
    os.mkfifo(fifo)
    end, over = os.open(fifo, os.O_RDWR | os.O_NONBLOCK), threading.Event()

    def read() -> None:
        while not over.wait(0.001):
            with suppress(BlockingIOError):
                os.read(end, 16_384)

    reader = threading.Thread(target=read)
    reader.start()
    try:
        yield
    finally:
        over.set()
        reader.join()
        os.close(end)


@on_spool
def test_workers_forked_while_app_threads_hold_locks_do_not_hang(rig: Rig) -> None:
    rig.app(override("batchq.worker.prefetch", MAX_PREFETCH=1) + THREADS)
    ids = rig.enqueue_many("logs", [()] * 30)
    with slow_reader(rig.folder / "output"):
        shell = ("sh", "-c", 'exec "$@" 2>output', "sh")
        pool = rig.start("--preload", "--max-jobs", "5", n=2, ready=False, before=shell)
        rig.until_counts(done=len(ids), active=0)
        assert len({entry.pid for entry in rig.ledger.starts()}) > 5
        assert pool.stop() == 0
