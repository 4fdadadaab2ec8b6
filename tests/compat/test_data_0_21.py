"""The current code continues the work that needs 0.21.0 or later (see `scenario_0_21`)."""

import json
from contextlib import closing

import pytest

from tests.support.receiver import Receiver

from .scenario_0_21 import START, TUESDAY, write_export
from .snapshot import recorded, restore
from .variants import oldest_in_gate

VISIT = "Europe/Berlin HIGH ['level', 'start']"
DELIVERIES = """
import json
from tasks_0_21 import deliver
listed = deliver.deliveries("acme", [200, 400, 503])
print(json.dumps({f"{one.event_id} {one.endpoint_id}": one.status for one in listed}))
for endpoint in (400, 503):
    deliver.resend("acme", endpoint, since="1d")
"""


@pytest.fixture(params=oldest_in_gate(recorded("0_21")), autouse=True)
def released(request, deployment, server):
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_21", deployment, server and server.client)


@pytest.mark.gate
def test_refused_feed_continues_without_an_unchanged_row(deployment, app):
    [feed] = app.feeds()
    assert (feed.name, feed.state, feed.file) == ("by-stock", "refused", "by-stock-2026-01-07.csv")
    for path in deployment.folder.glob("by-stock-*.csv"):
        path.unlink()
    prices = TUESDAY | {"sku4": "0.10"}
    del prices["sku7"]
    write_export(deployment.folder / "thursday.csv", prices)
    deployment.python("-c", "from tasks_0_21 import stock; stock.run('thursday.csv')")
    deployment.cli(*START, "by-stock")
    assert sorted(deployment.runs()) == ["count sku4 0.10", "discard sku7"]
    assert [one.state for one in app.feeds()] == ["current"]


def test_published_deliveries_are_listed_and_sent(deployment):
    assert json.loads(deployment.python("-c", DELIVERIES)) == {
        "paid 200": "delivered",
        "paid 400": "failed",
        "paid 503": "sending",
        "shipped 200": "sending",
    }
    with closing(Receiver()) as receiver:
        deployment.env["RECEIVER"] = receiver.url
        deployment.cli(*START, "webhooks")
    sent = sorted((one.path, json.loads(one.body)["order"]) for one in receiver.got)
    assert sent == [("/200", 2), ("/400", 1), ("/503", 1)]


def test_results_keep_their_notes(deployment, app):
    script = "from tasks_0_21 import app, describe; print(describe(app.ref('plan').result(0)))"
    assert deployment.python("-c", script) == f"{VISIT}\n"
    app.requeue("travel")
    deployment.cli(*START, "noted,after-noted")
    assert sorted(deployment.runs()) == [f"attend {VISIT}", "first", f"travel {VISIT}"]
