"""The current code continues the imports that a plain App of 0.18.0 passed as text (see `scenario_0_18`)."""

import pytest

from .scenario_0_18 import DAILY, EXCLUDE, HOURLY, REPORT, START, import_command
from .snapshot import recorded, restore
from .variants import oldest_in_gate


@pytest.fixture(params=oldest_in_gate(recorded("0_18")), autouse=True)
def released(request, deployment, server):
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_18", deployment, server and server.client)


def test_waiting_rows_are_converted_and_the_same_files_run_no_row(deployment):
    deployment.cli(*import_command(deployment, "by-order", DAILY))
    deployment.cli(*import_command(deployment, "by-report", REPORT), *EXCLUDE)
    deployment.cli(*START, "by-order,by-report")
    assert sorted(deployment.runs()) == [
        "1 False Decimal('1.50')",
        "11 False Decimal('1.50')",
        "12 True Decimal('2.50')",
        "2 True Decimal('2.50')",
    ]


def test_interrupted_import_continues_as_text_which_the_worker_converts(deployment, app):
    deployment.cli(*import_command(deployment, "by-line", HOURLY))
    deployment.cli(*START, "by-line")
    assert sorted(deployment.runs()) == [f"{number} False Decimal('1.25')" for number in range(1481, 1490)]
    assert [job.kwargs["total"] for job in app.jobs(queue="by-line", state="delayed")] == ["none"]


def test_next_version_is_converted_and_repeats_no_row(deployment):
    deployment.cli(*import_command(deployment, "by-order", [DAILY[0], "2,false,2.50", "3,true,3.50"]))
    deployment.cli(*START, "by-order")
    waiting = ["1 False Decimal('1.50')", "2 True Decimal('2.50')"]
    assert sorted(deployment.runs()) == sorted([*waiting, "2 False Decimal('2.50')", "3 True Decimal('3.50')"])
