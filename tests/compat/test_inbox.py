"""The current code finishes the inbox files that a release had partly stored when it was killed."""

import json
import os

import pytest

from batchq.core.storage.store import RetentionPeriods
from batchq.job import Completed
from batchq.spool import SpoolStore
from batchq.spool.drain import DatabaseDrain
from batchq.spool.inbox import Census, census, drop
from batchq.stores.fallback.forward import RedisDrain

from .deployment import RELEASES, has_commit
from .variants import oldest_in_gate

#: Runs under a release, and exits after storing the jobs of a file but before deleting the file.
CRASH = """
import os, sys
from batchq import App
from batchq.spool import inbox
inbox.fs.passed = lambda point: os._exit(0) if point in ("I4", "W3") else None
if os.environ["BATCHQ_URL"].startswith("spool:"):
    store = App().store
    if hasattr(store, "sweep_inbox"):  # Before 0.3.0
        store.sweep_inbox()
    else:
        from pathlib import Path
        try:
            from batchq.core.storage import store as core
        except ImportError:  # Before 0.19.0
            from batchq.core import store as core
        from batchq.spool.drain import DatabaseDrain
        retention = core.RetentionPeriods() if hasattr(core, "RetentionPeriods") else core.Limits()  # Renamed in 0.4.0
        DatabaseDrain(store, Path(os.environ["BATCHQ_SPOOL"]), retention).run()
else:
    import runpy
    sys.argv[1:] = ["spool", "forward"]
    runpy.run_module("batchq", run_name="__main__")
sys.exit("The crash point was not reached.")
"""


def finish_jobs(store, worker):
    """Complete every job, so that only idempotency keys can prevent duplicates. Return their arguments."""
    numbers = []
    for queue in store.queues():
        store.register(queue, worker, 60_000)
        while claims := store.claim(queue, worker, 480, 0).claims:
            numbers += [json.loads(claim.row)["args"][0] for claim in claims]
            store.acknowledge(queue, worker, [Completed(claim) for claim in claims])
    return sorted(numbers)


@pytest.mark.parametrize("release", oldest_in_gate(RELEASES))
def test_partly_stored_files_are_finished_without_duplicates(deployment, app, release):
    if not has_commit(release):
        pytest.skip("needs git and the history of the releases")
    deployment.install_commit(release)
    store = app.store
    drop(deployment.spool, [])
    # The first file has two queues, and more jobs for one of them than fit one call. The crash precedes the second.
    for name, numbers in (("a", range(1000)), ("b", range(1000, 1010))):
        lines = [
            json.dumps({"job": "record", "queue": "other" if n % 4 == 1 else "mail", "args": [n]}) for n in numbers
        ]
        (deployment.spool / "inbox/new" / name).write_text("\n".join(lines))
    deployment.python("-c", CRASH)
    assert len(os.listdir(deployment.spool / "inbox/work")) == 2
    assert finish_jobs(store, "before") == list(range(1000))

    drain = DatabaseDrain if isinstance(store, SpoolStore) else RedisDrain
    assert drain(store, deployment.spool, RetentionPeriods()).run().files == 2
    assert finish_jobs(store, "after") == list(range(1000, 1010))
    assert census(deployment.spool) == Census(0, 0, 0)
