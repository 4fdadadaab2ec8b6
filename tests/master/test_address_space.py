"""Batch schedulers and shared hosts limit a process's address space."""

import sys

import pytest

from tests.support.pools import on_spool

APP = """
@app.job(max_attempts=1)
def allocate():
    bytearray(100 << 20)
    note("E")
"""


@on_spool
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the limit")
def test_pool_runs_a_job_within_a_gibibyte_of_addresses(rig):
    rig.app(APP)
    rig.enqueue("allocate")
    rig.run_burst(before=("sh", "-c", f'ulimit -v {1 << 20}; exec "$@"', "sh"))
    assert rig.store.stats("default").totals["completed"] == 1
