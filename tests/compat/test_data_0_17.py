"""The current code continues the data that only 0.17.0 and later write (see `scenario_0_17`)."""

import pytest

from batchq.core.settings.dedicated import serving

from .scenario_0_17 import DAILY, HOURLY, START, import_command
from .snapshot import recorded, restore
from .variants import oldest_in_gate


@pytest.fixture(params=oldest_in_gate(recorded("0_17")), autouse=True)
def released(request, deployment, server):
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_17", deployment, server and server.client)


def test_rows_with_a_validator_run_once_and_their_imports_continue(deployment):
    deployment.cli(*import_command(deployment, "by-parcel", [*DAILY[:3], "010;3,5;2;", "011;1.200;$-;new"]))
    deployment.cli(*import_command(deployment, "by-truck", HOURLY))
    deployment.cli(*START, "by-parcel,by-truck")
    assert sorted(deployment.runs()) == [
        "007 Decimal('19.90') Decimal('8.50') 'first'",
        "008 Decimal('2500') Decimal('0') None",
        "010 Decimal('3.5') Decimal('2') None",
        "011 Decimal('1200') Decimal('0') 'new'",
        "0480 Decimal('480.50') Decimal('0') None",
        *(f"{number:04} Decimal('{number}.50') Decimal('1.25') None" for number in range(481, 490)),
    ]


@pytest.mark.gate
def test_table_of_failed_rows_keeps_the_text_for_a_validator(app):
    rows = app.get_import("by-depot").failed().rows
    assert sorted(row[3:] for row in rows) == [["009", "2.500", "1,25", "closed"], ["010", "3,5", "free", ""]]


@pytest.mark.gate
def test_report_of_dedicated_workers_is_understood(app, deployment, released):
    def sizes(queue):
        [group] = serving(app.store.masters(), queue)
        return group["processes"], group["concurrency"], len(group["workers"])

    def groups(workers):
        return {worker["pid"]: worker.get("dedicated") for worker in workers}

    assert (sizes("default"), sizes("mails")) == ((1, 1, 1), (2, 3, 2))
    assert groups(deployment.json("workers")) == groups(released["workers"])
    assert "slots in use: main workers 0 of 1, mails 0 of 6" in deployment.cli("status")
