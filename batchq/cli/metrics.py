"""`batchq metrics`: print or serve the metrics of queues and schedules, without a pool."""

from __future__ import annotations

import selectors
import signal
import sys
from contextlib import closing

import click

from batchq.cli.exits import flush, say
from batchq.cli.output import write
from batchq.cli.params import open_app, takes_store, whole
from batchq.core.store import OutagePolicy
from batchq.features.metrics import store_metrics
from batchq.job import check_queue
from batchq.master.exporter import MetricsServer


@click.command("metrics")
@click.option("-q", "--queue", "queues", metavar="QUEUE", multiple=True, help="This queue, even if empty. Repeatable.")
@click.option("--port", type=whole(0, 65535), metavar="N", help="Serve /metrics and /healthz on this port.")
@click.option("--host", default="127.0.0.1", show_default=True, metavar="HOST", help="The address to listen on.")
@takes_store
def metrics(queues: tuple[str, ...], port: int | None, host: str, url: str | None, prefix: str | None) -> None:
    """Print the Prometheus metrics of queues and schedules, or serve them over HTTP.

    They are read from the store, so no pool has to run. Requires prometheus_client.

    \b
    batchq metrics
    batchq metrics --host 0.0.0.0 --port 9464
    """
    names = list(map(check_queue, queues))
    with open_app(url, prefix, only_look=port is None) as app, selectors.DefaultSelector() as selector:
        if port is None:
            write(store_metrics(app.store, names))
            flush()
            return
        app.store.set_outage_policy(OutagePolicy(retry=False, log=False))
        # PID 1 ignores a signal that has no handler.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        with closing(MetricsServer((host, port), selector, app.store, names, setting="--port")) as server:
            say(f"batchq: serving http://{f'[{host}]' if ':' in host else host}:{server.port}/metrics")
            while True:
                for key, mask in selector.select(1.0):
                    key.data(mask)
                server.run()
