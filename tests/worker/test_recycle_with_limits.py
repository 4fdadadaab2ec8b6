"""Jobs that wait for a limiter are no reason to replace a worker."""

import pytest

from tests.support.pools import on_spool

APP = """
@app.job(rate="1/d")
async def daily():
    note("S")


@app.job
async def other():
    note("S")
"""


@on_spool
@pytest.mark.parametrize("options", [(), pytest.param(("-c", "2"), marks=pytest.mark.slow)])
def test_jobs_that_must_wait_do_not_count_towards_max_jobs(rig, options):
    rig.app(APP)
    first, *_ = rig.enqueue_many("daily", [()] * 12)
    last = rig.enqueue("other")
    rig.start("--max-jobs", "8", *options, n=1)
    assert rig.until_started(first) == rig.until_started(last)
