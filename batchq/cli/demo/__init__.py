"""`batchq demo`: runs generated jobs on a temporary store.

A real `batchq start` with eight workers drains one queue for each kind of work: a CSV import, webhooks to an unreliable
local server, CPU work, failing jobs, jobs that kill their worker, delayed jobs and a workflow. The summary compares the
store's counts with independent ones: an SQLite table, the server, and a log of attempts.
"""

import random
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from types import FrameType

from batchq.cli.demo import plan, progress, show, summary
from batchq.cli.demo.pool import DemoPool
from batchq.cli.demo.receiver import Receiver
from batchq.cli.demo.work import app
from batchq.cli.demo.workspace import Workspace

#: The pool size. Eight works even with few CPUs, because most of the jobs wait for I/O.
WORKERS = 8
#: A longer run is considered hung. A slow machine needs a third of this.
DEADLINE_S = 180.0


def run(url: str | None = None, *, seed: int | None = None, keep: bool = False, as_json: bool = False) -> int:
    """Run the demo and print its summary. Return 0 if all totals match, and otherwise 1.

    `url` is a Redis server, used under a separate prefix, or `spool:PATH` for a spool that does not exist yet. By
    default the demo uses a temporary spool. `seed` makes the input repeatable, and `keep` keeps the store and files.
    Raises ConfigError for an unusable URL, or StoreUnavailable.
    """
    seed = random.SystemRandom().randrange(1, 10**6) if seed is None else seed
    planned = plan.draw(seed)
    display = progress.silent() if as_json else progress.chosen([kind.name for kind in planned.kinds])
    with ended_by_sigterm(), Workspace(url, keep=keep) as place, closing(display):
        app.producer.set_flags(place.flags)
        display.say(f"batchq demo: {WORKERS} workers on {place.shown}, seed {seed}")
        with closing(app):
            found = _work(planned, place, display)
        display.close()
        show.as_json(found, place) if as_json else show.as_text(found, place)
        return 0 if found.ok else 1


def _work(planned: plan.Plan, place: Workspace, display: progress.ProgressDisplay) -> summary.DemoSummary:
    """Enqueue the jobs, wait for the workers to finish them, and collect the counts."""
    app.store.info()
    place.used = True
    with Receiver(planned.seed) as receiver:
        plan.prepare(planned, place.folder)
        began = time.monotonic()
        plan.enqueue(planned, place.folder, receiver.url)
        enqueue_s = time.monotonic() - began
        display.say(f"{planned.jobs} jobs enqueued in {enqueue_s:.1f} s")
        with DemoPool(place.folder, workers=WORKERS) as pool:
            ended = pool.follow(lambda: display.look(app.stats()), deadline_s=DEADLINE_S)
        return summary.collect(app, planned, place.folder, receiver.seen(), ended, enqueue_s)


@contextmanager
def ended_by_sigterm() -> Iterator[None]:
    """Raise SystemExit on SIGTERM, so that the workers and the temporary store are cleaned up."""

    def leave(signum: int, frame: FrameType | None) -> None:
        raise SystemExit(128 + signum)

    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGTERM, leave)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
