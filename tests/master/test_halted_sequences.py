"""Tests for halted sequences in `--burst` mode and in the metrics."""

import pytest

from batchq import App
from tests.support.metrics import address, of, scrape
from tests.support.pools import on_spool

APP = """
@app.job
def post(n):
    if n == 1 and not os.path.exists("release"):
        raise Dead("locked")
"""


@pytest.fixture
def ids(rig):
    """Three jobs of one sequence. The second halts it."""
    rig.app(APP)
    with App(rig.url, prefix=rig.prefix, fallback=False) as app:
        return [app.enqueue("post", [n], sequence="ledger", halt_on_dead=True).id for n in range(3)]


def test_burst_stops_at_a_halted_sequence(rig, ids):
    pool = rig.run_burst()
    [line] = pool.lines("sequence_halted")
    assert "queue=default sequences=1" in line
    stats = rig.stats()
    assert (stats.totals["completed"], stats.halted, stats.blocked) == (1, 1, 1)
    assert rig.job(ids[2]).blocked


@on_spool
def test_metric_counts_halted_sequences(rig, ids):
    url = address(rig, rig.start("--metrics-port", "0", n=1))
    rig.until_counts(dead=1)
    assert of(scrape(url), "batchq_queue_halted", queue="default") == 1
    rig.release()
    rig.store.requeue("default", [ids[1]])
    rig.until_counts(done=3)
    assert of(scrape(url), "batchq_queue_halted", queue="default") == 0
