"""The outbox's Prometheus metrics."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric

    from batchq.features.outbox.queries import OutboxStatus


def outbox_metrics(outboxes: Iterable[OutboxStatus]) -> list[Metric]:
    from prometheus_client.core import GaugeMetricFamily as Gauge

    up = Gauge("batchq_outbox_up", "1 if the transactional outbox can be read.", labels=("database",))
    jobs = Gauge("batchq_outbox_jobs", "Rows in the transactional outbox by state.", labels=("database", "state"))
    lag = Gauge("batchq_outbox_lag_seconds", "Age of the oldest row that waits.", labels=("database",))
    for one in outboxes:
        up.add_metric((one.database,), int(one.error is None))
        if one.error is None:
            jobs.add_metric((one.database, "waiting"), one.waiting)
            jobs.add_metric((one.database, "failed"), one.failed)
            lag.add_metric((one.database,), one.lag_ms / 1000)
    return [up, jobs, lag]


def with_outboxes(families: list[Metric], outboxes: Sequence[OutboxStatus], queues: Sequence[str]) -> list[Metric]:
    """Add the outbox to the store's metrics of these queues, or of all.

    Waiting rows count in the backlog of a queue that is not paused, because only a pool sends them.
    """
    if not outboxes:
        return families
    by_name = {family.name: family for family in families}
    if (backlog := by_name.get("batchq_queue_backlog")) is not None:
        paused = {sample.labels["queue"] for sample in by_name["batchq_queue_paused"].samples if sample.value}
        totals = Counter({sample.labels["queue"]: int(sample.value) for sample in backlog.samples})
        for one in outboxes:
            totals.update({queue: count for queue, count in one.queues.items() if queue not in paused})
        backlog.samples = []
        for queue in sorted(totals):
            if not queues or queue in queues:
                backlog.add_sample(backlog.name, {"queue": queue}, totals[queue])
    return families + outbox_metrics(outboxes)
