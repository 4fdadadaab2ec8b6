"""The queue samples behind the dashboard's charts."""

import pytest

from batchq.admin.overview import queue_health
from batchq.dashboard.charts import line_chart
from batchq.features.history import samples as history
from batchq.features.history.samples import DAY, HOUR, QueueSample, QueueSampler, Work, combine, read_samples
from tests.support.operations import put


def test_masters_share_samples_and_overwrite_old_ones(backend):
    store = backend.open()
    masters = [QueueSampler(store), QueueSampler(store)]
    for day in (1, 2, 3):
        backend.advance(86_400_000)
        for number, master in enumerate(masters):
            put(store, f"{day}.{number}", queue="mail")
            list(master.sample_all())
    for ring in (HOUR, DAY):
        assert read_samples(store, "mail", ring.slots) == [QueueSample(store.now_ms(), 0, 0, 6)]
    store.monitor().save_sample("mail", [HOUR.slot(store.now_ms())], b"damaged")
    history.record(store, "mail")
    assert [one.pending for one in read_samples(store, "mail", HOUR.slots)] == [6]


def test_charts_bridge_a_missed_sample_but_not_a_reset_or_a_long_gap():
    totals = {0: 0, 1: 100, 3: 500, 4: 0, 12: 10, 13: 20}
    samples = [QueueSample(step * 10_000, done, 0, 7) for step, done in totals.items()]
    series = combine([samples, samples[:2]], 10_000, 13, 140_000)
    assert series.throughput == [20, 20, 20, *[None] * 9, 1]
    assert series.backlog[:2] == [14, 7]


def charted_jobs(store, ring):
    """Return the completions and failures that the charts show once no pool runs."""
    samples = read_samples(store, "default", ring.slots)
    series = combine([samples], ring.step_ms, 60, store.now_ms(), has_master=False)
    return [round(sum(filter(None, rates)) * ring.step_ms / 1000) for rates in (series.throughput, series.failures)]


@pytest.mark.parametrize(("pause_ms", "charted"), [(0, 6), (86_400_000, 3)])
def test_short_runs_add_up_and_earlier_totals_are_not_charted(app, jobs, backend, pause_ms, charted):
    handler = app.job(name="quick")(lambda: None)
    for _ in range(2):
        backend.advance(pause_ms)
        handler.enqueue_many([()] * 3)
        jobs.run_pending()
        sampler = QueueSampler(app.store, lambda: {"default": Work(completed=3)})
        list(sampler.sample_new_work())
    assert charted_jobs(app.store, HOUR) == charted_jobs(app.store, DAY) == [charted, 0]
    assert list(sampler.sample_new_work()) == []


def test_burst_pool_leaves_its_work_in_the_samples(rig):
    rig.app("@app.job(max_attempts=1)\ndef divide(number): 1 / number")
    for number in range(3):
        rig.enqueue("divide", number)
    rig.run_burst()
    first, *_, last = read_samples(rig.store, "default", HOUR.slots)
    assert [(one.completed, one.failed) for one in (first, last)] == [(0, 0), (2, 1)]


def test_single_step_is_drawn_as_a_bar():
    assert line_chart([None] * 99 + [1]).line == "M990.0,0.0 995.0,0.0 1000.0,0.0V100H990.0Z"


def test_baseline_does_not_make_a_backlog_look_stuck(backend):
    store = backend.open()
    put(store, "waiting", queue="mail")
    list(QueueSampler(store, lambda: {"mail": Work(completed=3)}).sample_all())
    samples = read_samples(store, "mail", HOUR.slots)
    assert [one.is_baseline for one in samples] == [True, False]
    assert queue_health(store, "mail", samples, [], store.now_ms()).growth is None
