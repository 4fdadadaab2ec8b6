"""The current code continues the converted imports that 0.16.0 and later write (see `scenario_0_16`)."""

import pytest

from .scenario_0_16 import DAILY, HOURLY, START, import_command
from .snapshot import recorded, restore
from .variants import oldest_in_gate


@pytest.fixture(params=oldest_in_gate(recorded("0_16")), autouse=True)
def released(request, deployment, server):
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_16", deployment, server and server.client)


def test_converted_rows_run_once_and_their_imports_continue(deployment):
    deployment.cli(*import_command(deployment, "by-bill", [*DAILY, "009;2.500;05.06.2026;new"]))
    deployment.cli(*import_command(deployment, "by-shift", HOURLY))
    deployment.cli(*START, "by-bill,by-shift")
    assert sorted(deployment.runs()) == [
        "007 Decimal('8.50') 2026-01-31 'first'",
        "008 Decimal('1200') 2026-04-03 ''",
        "009 Decimal('2500') 2026-06-05 'new'",
        *(f"{number:04} Decimal('{number}.50') 2026-01-31 ''" for number in range(480, 490)),
    ]
