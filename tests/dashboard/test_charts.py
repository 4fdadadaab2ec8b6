"""The queue samples behind the dashboard's charts."""

from batchq.features.history import samples as history
from batchq.features.history.samples import DAY, HOUR, QueueSample, QueueSampler, combine, read_samples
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
