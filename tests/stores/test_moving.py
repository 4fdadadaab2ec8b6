"""A move to another Redis carries everything, or says what it leaves behind."""

import re
from pathlib import Path

import pytest

from batchq.spool import drop
from batchq.spool.inbox_format import address_of
from tests.support.operations import a_job
from tests.support.pool_commands import app_on, call
from tests.support.pools import on_spool
from tests.support.waiting import until

APP = """
@app.job
def do(what):
    print("ran", what if isinstance(what, str) else "callback")
"""


def enqueue_linked_jobs(rig):
    with app_on(rig) as app:
        do = app.call("do")
        with app.workflow() as flow:
            flow.add(do, "ship").after(flow.add(do, "charge"))
        with app.batch(on_success=do):
            do.enqueue("load")
        for label in ("first", "second"):
            do.options(sequence="account").enqueue(label)
        app.save_schedule(do, name="yearly", every="365d", args=["report"])


def spool_job(rig, destination):
    drop(rig.folder / "fallback", [("default", a_job())], to=address_of(destination))


@pytest.mark.parametrize("has_pool", [False, True])
def test_commands_count_the_files_for_another_address(redis_rig, has_pool):
    rig = redis_rig
    if has_pool:
        rig.app(APP)
        rig.start()
        rig.until(rig.store.masters, "the master has reported")
    for destination in ("old:6379/0 bq", "old:6379/0 bq", rig.store.destination):
        spool_job(rig, destination)
    for command in (["spool", "forward"], ["status"], ["doctor"]):
        done = call(rig, *command)
        text = " ".join((done.out + done.err).split())
        assert "has 2 files for another server" in text
        assert "batchq spool forward --all" in text
        assert "start a pool there" not in text
    assert call(rig, "spool", "forward", "--all").ended(0).err == ""
    assert "another server" not in call(rig, "status").out


@on_spool
def test_export_says_what_it_cannot_carry(rig):
    rig.enqueue("do", "plain")
    assert "warning" not in call(rig, "export", "--state", "pending").ended(0).err
    enqueue_linked_jobs(rig)
    call(rig, "export", "--state", "pending").ended(0, "parent jobs of 2 of these jobs", "callbacks")
    call(rig, "export", "--state", "delayed").ended(0, "sequence hold back 1 of these jobs")


def test_manuals_move_by_replication_keeps_workflows_callbacks_order_and_schedules(serve, rig_on):
    old, new = serve("--repl-diskless-sync-delay", "0"), serve()
    manual = (Path(__file__).parents[2] / "docs/reference/recovery.md").read_text()
    follow, promote = re.findall(r"`(REPLICAOF [^`]+)`", manual)
    before = rig_on(old)
    enqueue_linked_jobs(before)

    new.client.execute_command(*follow.replace("OLD_HOST OLD_PORT", f"127.0.0.1 {old.port}").split())
    until(lambda: new.client.info("replication")["master_link_status"] == "up", "the data has been copied")
    before.enqueue("do", "late")
    offset = old.client.info("replication")["master_repl_offset"]
    until(lambda: new.client.info("replication")["master_repl_offset"] >= offset, "the replica has caught up")
    new.client.execute_command(*promote.split())

    after = rig_on(new)
    after.app(APP)
    ran = re.findall(r"^ran (\w+)", after.run_burst().log(), re.M)
    assert sorted(ran) == ["callback", "charge", "first", "late", "load", "second", "ship"]
    assert ran.index("first") < ran.index("second")
    assert "yearly" in call(after, "schedules").out
