"""`batchq demo --dashboard`: serves the dashboard on a running pool until it is interrupted."""

from batchq.cli.dashboard import require_extra, serve
from batchq.cli.demo import ended_by_sigterm, shop
from batchq.cli.demo.pool import DemoPool
from batchq.cli.demo.workspace import Workspace
from batchq.cli.exits import say
from batchq.features.history.samples import record


def run(url: str | None, *, port: int, keep: bool) -> int:
    require_extra()
    from batchq.dashboard import Dashboard, local_only

    with ended_by_sigterm(), Workspace(url, keep=keep, app=f"{shop.__name__}:app") as place, shop.app as app:
        app.producer.set_flags(place.flags)
        app.store.info()
        place.used = True
        say(f"Simulating a shop on {place.shown}")
        shop.take_orders()
        shop.update_catalog()
        shop.import_prices(place.folder)
        shop.export_stock(str(place.folder))
        for queue in app.store.queues():
            record(app.store, queue)
        with DemoPool(place.folder, workers=4, burst=False):
            return serve(Dashboard(app, auth=local_only), "127.0.0.1", port, "?range=10m")
