"""Measures paths, each in a new child, and prints one line of JSON for each. The server's data is deleted.

Usage: python -m tests.budget.measure REDIS_URL FOLDER PATH... A path may end with " with features".
"""

from tests.budget import determinism  # isort: skip

import faulthandler
import json
import os
import sys
import tempfile
import traceback

import redis

import batchq
from batchq.stores.factory import open_store
from tests.budget.counters import Counters
from tests.budget.paths import PATHS, Run, declare_features

TIMEOUT_S = 100


def measure(name, url, folder):
    client = redis.Redis.from_url(url)
    client.flushall()
    client.script_flush()
    counters = Counters(client)
    if name.startswith("spool"):
        url = f"spool:{folder}/store"
    app = batchq.App(url, spool=f"{folder}/fallback", fallback_ephemeral=True, enqueue_timeout=TIMEOUT_S, lease=600)
    if (path := name.removesuffix(" with features")) != name:
        declare_features(app)
    jobs = PATHS[path](Run(app, counters))
    per_job = {column: getattr(counters, column) / jobs for column in ("lines", "system", "commands", "bytes")}
    return {**per_job, "linked": counters.linked, "features": sorted(counters.features)}


def run_child(name, url, folder):
    try:
        faulthandler.dump_traceback_later(TIMEOUT_S, exit=True)
        print(json.dumps([name, measure(name, url, tempfile.mkdtemp(dir=folder))]), flush=True)
    except BaseException:  # noqa: BLE001 - the child must not continue the parent's loop
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def main(url, folder, *names):
    determinism.stop_script_clock()
    open_store(url, batchq.App(url).settings).before_fork()
    for name in names:
        if (pid := os.fork()) == 0:
            run_child(name, url, folder)
        if os.waitpid(pid, 0)[1]:
            sys.exit(f"The path {name!r} failed.")


if __name__ == "__main__":
    main(*sys.argv[1:])
