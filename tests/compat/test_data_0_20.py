"""The current code continues the work that needs 0.20.0 or later (see `scenario_0_20`)."""

import pytest

from .scenario_0_20 import MONDAY, START, TUESDAY, import_command
from .snapshot import recorded, restore
from .variants import oldest_in_gate

WAITING = ["delete jam", "save bad 1.10", "save fig 4.00", "save oat 1.25", "save tea 3.90"]
REPEAT = """
from tasks_0_20 import Search, sync
print(sync.enqueue(user_id=7, full=False).created, sync.enqueue(8, Search("tea", {"green"}), True).created)
"""
#: By then, the key file's open transaction has added the new table and index.
KILLED_IMPORT = """
import os
from batchq.cli import main
from batchq.features.feeds.key_file import KeyFile
KeyFile.compare = lambda keys, **_: os._exit(9)
main()
"""


@pytest.fixture(params=oldest_in_gate(recorded("0_20")), autouse=True)
def released(request, deployment, server):
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_20", deployment, server and server.client)


@pytest.mark.gate
def test_feed_repeats_its_dead_row_and_no_unchanged_one(deployment, app):
    deployment.cli(*import_command(deployment, "by-price", MONDAY | {"rye": "1.90"}))
    deployment.cli(*START, "by-price")
    assert sorted(deployment.runs()) == sorted([*WAITING, "save bad 1.00", "save rye 1.90"])
    assert list(app.jobs(queue="by-price")) == []


def test_feed_continues_after_its_first_import_by_this_release_was_killed(deployment):
    command = import_command(deployment, "by-price", MONDAY | {"rye": "1.90"})
    deployment.python("-c", KILLED_IMPORT, *command, codes=(9,))
    deployment.cli(*command)
    deployment.cli(*START, "by-price")
    assert sorted(deployment.runs()) == sorted([*WAITING, "save bad 1.00", "save rye 1.90"])


def test_next_file_replaces_the_waiting_pack_of_a_feed(deployment):
    deployment.cli(*import_command(deployment, "by-cost", TUESDAY | {"fig": "4.50"}))
    deployment.cli(*START, "by-price")
    assert sorted(deployment.runs()) == [run.replace("4.00", "4.50") for run in WAITING]


def test_waiting_unique_jobs_keep_their_keys(deployment):
    assert deployment.python("-c", REPEAT) == "False False\n"


def test_member_of_an_enum_runs_only_with_its_old_number(deployment, app):
    deployment.env["RENUMBERED"] = "1"
    deployment.cli(*START, "enums")
    assert "PRO" in app.get("upgrade").errors[0]["error"]
    del deployment.env["RENUMBERED"]
    deployment.cli(*START, "enums")
    assert deployment.runs() == ["upgrade PRO"]


def test_pool_sends_the_row_that_a_crash_has_left_in_djangos_outbox(deployment):
    pytest.importorskip("django")
    deployment.python("manage_0_20.py", "batchq", "start", "-n", "1", "--burst", "-q", "receipts")
    assert deployment.runs() == ["receipt 7"]
