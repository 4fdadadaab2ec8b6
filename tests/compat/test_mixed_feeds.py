"""Pools of the last release and of the current code take turns to import a feed."""

import pytest

from tests.support.servers import flavours

from .scenario_0_21 import MONDAY, START, write_export

pytestmark = [pytest.mark.process, pytest.mark.parametrize("server", flavours()[:1], indirect=True)]


def test_no_unchanged_row_runs_and_an_accepted_row_stays_accepted(deployment, previous, app):
    # The hosts share the files and the state folder.
    previous.folder = deployment.folder
    prices, expected = MONDAY | {"bad": "n/a"}, [f"count {sku} {price}" for sku, price in MONDAY.items()]
    for day, host in enumerate([previous, deployment, previous, deployment], 1):
        if day > 1:
            prices[f"sku{day}"] = "99"
            del prices[f"sku{10 + day}"]
            expected += [f"count sku{day} 99", f"discard sku{10 + day}"]
        write_export(deployment.folder / f"by-stock-2026-01-0{day}.csv", prices)
        app.enqueue("feed:by-stock", queue="by-stock")
        host.cli(*START, "by-stock")
        if day == 1:
            host.cli("feeds", "accept", "by-stock")
        assert sorted(deployment.runs()) == sorted(expected)
        for reader in (previous, deployment):
            [feed] = reader.json("feeds")
            assert (feed["state"], feed["file"]) == ("current", f"by-stock-2026-01-0{day}.csv")
