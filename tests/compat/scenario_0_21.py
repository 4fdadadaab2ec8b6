"""Write the data that needs 0.21.0: a declared feed with a refused file, published webhooks, and results with notes."""

import os
from contextlib import closing, suppress
from pathlib import Path

from tests.support.receiver import Receiver

from .deployment import Deployment

START = ("start", "tasks_0_21:app", "-n", "1", "--sweep", "50ms", "--burst=ready", "-q")
MONDAY = {f"sku{number}": f"{number}.50" for number in range(20)}
TUESDAY = MONDAY | {"sku3": "9.90"}


def write_export(path, prices):
    path.write_text("sku,price\n" + "".join(f"{sku},{price}\n" for sku, price in prices.items()))
    return path


def write_feed(deployment):
    from tasks_0_21 import stock

    from batchq import ConfigError

    for day, prices in (("05", MONDAY), ("06", TUESDAY)):
        stock.run(write_export(Path(f"by-stock-2026-01-{day}.csv"), prices))
        deployment.cli(*START, "by-stock")
    with suppress(ConfigError):
        stock.run(write_export(Path("by-stock-2026-01-07.csv"), {"sku1": "1.50"}))
    assert stock.status().state == "refused"


def write_deliveries(deployment):
    """One delivery succeeds, one is dead, one waits for its retry, and one has not been tried."""
    from tasks_0_21 import deliver

    with closing(Receiver()) as receiver:
        deployment.env["RECEIVER"] = f"{receiver.url}/status"
        deliver.publish("acme", dict.fromkeys((200, 400, 503), receiver.url), {"order": 1}, event_id="paid")
        deployment.cli(*START, deliver.queue)
        deliver.publish("acme", {200: receiver.url}, {"order": 2}, event_id="shipped")


def write_results(deployment):
    from tasks_0_21 import app, attend, plan, travel

    plan.options(job_id="plan").enqueue()
    travel.options(job_id="travel").enqueue()
    with app.workflow("noted") as flow:
        visit = flow.add(plan)
        flow.add(attend, visit).after(flow.add(app.call("record").options(queue="after-noted"), "first"))
    deployment.cli(*START, "noted")


def main():
    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    deployment.env["BATCHQ_HISTORY"] = "off"
    Path("hold").touch()
    write_feed(deployment)
    write_deliveries(deployment)
    write_results(deployment)
    Path("expected.json").write_text("{}")


if __name__ == "__main__":
    main()
