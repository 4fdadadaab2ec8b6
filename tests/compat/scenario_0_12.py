"""Write the data that needs 0.12.0 or later: setbacks, released jobs' places, unsaved steps' classes and dumps."""

import json
import subprocess
import sys
from pathlib import Path

from batchq.core.storage.gates import LimiterSpec
from batchq.job import Released, Retried, pack_error
from tests.support.waiting import until

from .deployment import enqueue
from .scenario_0_11 import WORKER, admit, write_pace

BURST = ("start", "tasks_0_12:app", "-n", "1", "--sweep", "50ms", "--burst", "-q")
LOCK = LimiterSpec("record", limit=1)


def cli(*args):
    return subprocess.check_output([sys.executable, "-m", "batchq", *args], text=True)


def write_setback(app):
    write_pace(app)
    store = app.store
    circuit = LimiterSpec("follow_circuit", threshold=5, reset_ms=1000)
    [claim] = until(lambda: admit(store, "woken", circuit), "a paced job starts")
    error = pack_error("ValueError", "throttled", attempt=1, at_ms=store.now_ms(), worker=WORKER)
    store.acknowledge("woken", WORKER, [Retried(claim, 0, 99, error)])
    assert 0 < app.limits("woken")[0].pace < 2


def write_released_job(app):
    for label in "abcd":
        enqueue(app, "record", label, queue="locked")
    [first] = admit(app.store, "locked", LOCK)
    app.store.acknowledge("locked", WORKER, [Released(first)])


def main():
    from tasks_0_12 import app

    app.enqueue("branch_on_class", job_id="branch")
    app.enqueue("price", job_id="price")
    cli(*BURST, "typed")
    dump = cli("spool", "dump") if app.store.traits.kind == "spool" else None
    write_released_job(app)
    write_setback(app)
    Path("expected.json").write_text(json.dumps({"pace": app.limits("woken")[0].pace, "dump": dump}))


if __name__ == "__main__":
    main()
