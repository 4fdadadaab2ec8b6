"""Handlers that catch their timeout."""

import pytest

from tests.support.pools import on_spool
from tests.support.snippets import time_limits_after

APP = """
import asyncio
from batchq import Dead, Retry

def react(how):
    if how == "dead":
        raise Dead("too slow")
    if how == "retry":
        raise Retry(after=7200)
    return "partial"

def plain(how):
    try:
        note("S")
        time.sleep(3600)
    except JobTimeout:
        return react(how)

async def awaiting(how):
    try:
        note("S")
        await asyncio.sleep(3600)
    except asyncio.CancelledError:
        return react(how)

handler = plain if os.environ["KIND"] == "plain" else awaiting
app.job(name="strict", timeout=0.05, result=True, backoff=fixed(3600))(handler)
app.job(name="soft", timeout=0.05, result=True, catches_timeout=True)(handler)
"""


@pytest.mark.slow_variants("plain")
@on_spool
@pytest.mark.parametrize(("kind", "concurrency"), [("plain", "1"), ("async", "4")])
def test_dead_and_retry_are_kept_and_a_result_needs_the_option(rig, kind, concurrency):
    rig.app(APP.replace('os.environ["KIND"]', repr(kind)) + time_limits_after("S"))
    pool = rig.start("--grace", "1h", "-c", concurrency, n=1)
    ids = [rig.enqueue("strict", how) for how in ("dead", "retry", "return")] + [rig.enqueue("soft", "return")]
    rig.until_counts(dead=1, delayed=2, completed=1)
    assert pool.stop() == 0
    dead, retried, late, soft = map(rig.job, ids)
    assert (dead.reason, dead.attempt) == ("buried", 1)
    assert (retried.errors[0]["delay_ms"], late.errors[0]["kind"]) == (7_200_000, "JobTimeout")
    # A handler that ends its job keeps its worker, and so does one whose task was cancelled.
    assert len(pool.lines("recycled")) == (2 if kind == "plain" else 0)
    assert soft.result == "partial"
    assert rig.stats().totals["timed_out"] == 2
    assert "catches_timeout=True" in "".join(pool.lines("result_late"))
