"""Metrics for Prometheus, and health for load balancers: a small HTTP server in the master's loop.

    GET /metrics    statistics of the queues, and of this pool's handlers and workers
    GET /healthz    200: the master's loop answers
    GET /readyz     200: a worker is up, the store answers, and nothing is being stopped; else 503 with the reason

Needs the `metrics` extra. `batchq metrics` runs the same server without a pool.
"""

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from selectors import BaseSelector
from typing import TYPE_CHECKING, Any, NamedTuple

from batchq import log
from batchq._version import __version__
from batchq.core.storage.store import Store
from batchq.errors import StoreError
from batchq.features.metrics import CONTENT_TYPE, read_metrics, render, require_prometheus
from batchq.master.control import CLIENT_S, ControlClient, LoopServer
from batchq.master.shared_metrics import SharedMetrics
from batchq.master.tasks.base import LOG_AGAIN_S, Task
from batchq.stores.lists import SharedLists
from batchq.system.listening import listen
from batchq.system.meters import BOUNDS_S, ENDS, Counts, Histogram, Meters

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric

_PLAIN = "text/plain; charset=utf-8"


class Health(NamedTuple):
    """The master's state, as it knows it without calling the store."""

    #: running, quiet, reloading, stopping.
    state: str
    #: Why the pool cannot take jobs, or empty if it can.
    unready: str
    store_up: bool
    #: The store or one of the pool's queues is unavailable.
    has_outage: bool = False


class MetricsServer(LoopServer):
    """Serves the store's metrics, of some `queues` or of all. `setting` names the port in errors."""

    def __init__(
        self, address: tuple[str, int], selector: BaseSelector, store: Store, queues: Sequence[str], *, setting: str
    ) -> None:
        """Raises ConfigError if the port is taken or the extra is missing."""
        require_prometheus(setting)
        listening = listen(*address, f"{setting}: {address[0]}:{address[1]}", backlog=16)
        #: The actual port, if 0 was requested.
        self.port: int = listening.getsockname()[1]
        self._store = store
        self._queues = queues
        #: Read instead of the list of queues while its Cluster node is down.
        self._known_queues = set(queues)
        self._warnings = log.Throttle(LOG_AGAIN_S)
        super().__init__(listening, selector)

    def _health(self) -> Health:
        return Health("running", "", store_up=True)

    def _stored_metrics(self, lists: SharedLists) -> Generator[bytes, None, list[Metric]]:
        return read_metrics(self._store, self._queues, lists)

    def _own_metrics(self) -> Iterator[Metric]:
        """Yield the metrics that do not come from the store."""
        return iter(())

    def is_complete(self, received: bytes) -> bool:
        return b"\r\n\r\n" in received or b"\n\n" in received

    def too_long(self) -> bytes:
        return _response(431, "the request is too long\n")

    def on_slow_reply(self) -> None:
        why = (
            f"A scrape was given up, because reading the queues took more than {CLIENT_S:g} s. "
            "Unlike a pool, `batchq metrics --port` reads several queues at once. "
            "If that is too slow, give it fewer queues with -q."
        )
        if self._warnings.allows(why):
            log.event("warning", "metrics_failed", why=why)

    def answer(self, client: ControlClient) -> Iterator[bytes]:
        words = client.received.split(b"\n", 1)[0].split()
        client.received, client.is_closing = b"", True
        if len(words) < 2 or words[0] not in (b"GET", b"HEAD"):
            yield _response(405, "only GET and HEAD\n")
            return
        try:
            code, text, kind = yield from self._page(words[1].split(b"?", 1)[0].decode("latin-1"))
        except Exception as error:  # noqa: BLE001 - a bug here must not end the master
            log.event("error", "metrics_failed", error=repr(error), exc=error)
            code, text, kind = 500, f"{error!r}\n", _PLAIN
        yield _response(code, text, kind, body=words[0] == b"GET")

    def _page(self, path: str) -> Generator[bytes, None, tuple[int, str, str]]:
        if path == "/healthz":
            return 200, f"{self._health().state}\n", _PLAIN
        if path == "/readyz":
            unready = self._health().unready
            return (503, f"{unready}\n", _PLAIN) if unready else (200, "ready\n", _PLAIN)
        if path == "/metrics":
            return 200, render((yield from self._metrics())), CONTENT_TYPE
        return 404, "not found; use /metrics, /healthz or /readyz\n", _PLAIN

    def _metrics(self) -> Generator[bytes, None, list[Metric]]:
        from prometheus_client.core import GaugeMetricFamily

        stored: list[Metric] = []
        lists = SharedLists(self._store, self._known_queues)
        try:
            if self._health().store_up:
                stored = yield from self._stored_metrics(lists)
        except StoreError as error:
            log.event("debug", "metrics_without_store", error=str(error))
        is_up = bool(stored) and not lists.unread
        store_up = GaugeMetricFamily("batchq_store_up", "1 if this process can reach the store.", value=is_up)
        return [store_up, *stored, *self._own_metrics()]


class Exporter(MetricsServer):
    """Adds a pool's own metrics and health.

    `status` returns the master's status, and `spool` the inbox's numbers of files, jobs and invalid files.
    `served` has the pool's queues.
    """

    def __init__(
        self,
        address: tuple[str, int],
        selector: BaseSelector,
        store: Store,
        meters: Meters,
        health: Callable[[], Health],
        status: Callable[[], dict[str, Any]],
        spool: Callable[[], tuple[int, int, int] | None],
        tasks: Sequence[Task],
        served: Sequence[str],
    ) -> None:
        super().__init__(address, selector, store, (), setting="metrics_port")
        self._meters = meters
        self._pool_health = health
        self._status = status
        self._spool = spool
        self._tasks = tasks
        self._served = served
        self._shared = SharedMetrics(store)

    def _health(self) -> Health:
        return self._pool_health()

    def _stored_metrics(self, lists: SharedLists) -> Generator[bytes, None, list[Metric]]:
        self._known_queues.update(self._served)
        # Another pool's count would hide an outage that only this one has.
        return self._shared.read(lists, may_reuse=not self._health().has_outage)

    def _own_metrics(self) -> Iterator[Metric]:
        yield from self._of_pool(self._status())
        yield from self._of_handlers()
        yield from self._of_tasks()

    def _of_tasks(self) -> Iterable[Metric]:
        """Merge the families of the same name, because the format allows each name once."""
        families: dict[str, Metric] = {}
        for task in self._tasks:
            for family in task.metrics():
                if family.name in families:
                    families[family.name].samples += family.samples
                else:
                    families[family.name] = family
        return families.values()

    def _of_pool(self, status: dict[str, Any]) -> Iterator[Metric]:
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily

        yield InfoMetricFamily("batchq", "The batchq version.", value={"version": __version__})
        yield CounterMetricFamily("batchq_store_outages", "Number of store outages.", value=status["outages"])
        yield CounterMetricFamily("batchq_reloads", "Number of successful reloads.", value=status["reloads"])
        yield CounterMetricFamily("batchq_failed_reloads", "Number of failed reloads.", value=status["failed_reloads"])
        yield GaugeMetricFamily("batchq_workers_wanted", "Target number of workers.", status["processes"])
        workers = GaugeMetricFamily("batchq_workers", "Number of workers in this pool by state.", labels=("state",))
        states: Counter[str] = Counter({"booting": 0, "idle": 0, "busy": 0, "stopping": 0, "quiet": 0, "stopped": 0})
        states.update(worker["state"] for worker in status["workers"])
        for state, count in states.items():
            workers.add_metric((state,), count)
        yield workers
        for name, key, scale, help_text in (
            ("batchq_worker_rss_bytes", "rss", 1, "Resident memory of a worker."),
            (
                "batchq_worker_running_seconds",
                "running_ms",
                1000,
                ("How long the worker's current job has been running, or 0 if it is idle."),
            ),
        ):
            family = GaugeMetricFamily(name, help_text, labels=("pid",))
            for worker in status["workers"]:
                family.add_metric((str(worker["pid"]),), worker[key] / scale)
            yield family
        waiting = self._spool()
        if waiting is not None:
            family = GaugeMetricFamily("batchq_spool", "Contents of this host's spool inbox.", labels=("what",))
            for what, count in zip(("files", "jobs", "bad"), waiting, strict=True):
                family.add_metric((what,), count)
            yield family

    def _of_handlers(self) -> Iterator[Metric]:
        from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily

        labels = ("queue", "handler")
        ended = CounterMetricFamily("batchq_attempts", "Attempts in this pool by outcome.", labels=(*labels, "outcome"))
        run = HistogramMetricFamily("batchq_run_seconds", "Handler run time.", labels=labels)
        wait = HistogramMetricFamily(
            "batchq_wait_seconds", "Time from when a job became ready to its first claim.", labels=labels
        )
        cpu = CounterMetricFamily("batchq_handler_cpu_seconds", "CPU time of handlers in this pool.", labels=labels)
        for name, cells in self._meters.rows():
            counts = Counts.of(cells)
            for outcome, count in zip(ENDS, counts.ends, strict=True):
                ended.add_metric((*name, outcome), count)
            for family, histogram in ((run, counts.run), (wait, counts.wait)):
                family.add_metric(name, _buckets(histogram), histogram.sum_s)
            cpu.add_metric(name, counts.cpu_s)
        yield from (ended, run, wait, cpu)


def _buckets(histogram: Histogram) -> list[tuple[str, float]]:
    """Return cumulative counts, as the format requires."""
    return [*((f"{bound:g}", histogram.count_up_to(bound)) for bound in BOUNDS_S), ("+Inf", sum(histogram.parts))]


_REASONS = {200: "OK", 404: "Not Found", 405: "Method Not Allowed", 431: "Request Header Fields Too Large"}


def _response(code: int, text: str, kind: str = _PLAIN, *, body: bool = True) -> bytes:
    data = text.encode()
    reason = _REASONS.get(code, "Service Unavailable" if code == 503 else "Internal Server Error")
    head = (
        f"HTTP/1.1 {code} {reason}\r\nContent-Type: {kind}\r\nContent-Length: {len(data)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + (data if body else b"")
