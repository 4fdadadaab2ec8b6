"""Hosts with 0.18.0 share a store with hosts that record the names of parameters and the zones of datetimes."""

import pytest

from batchq.core.reporting.status import needs_deployment

from .deployment import V0_18

pytestmark = [pytest.mark.process, pytest.mark.parametrize("previous", [V0_18], indirect=True)]

BILLING = """
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from zoneinfo import ZoneInfo
from batchq import App, current_job

app = App()
MEETING = datetime(2030, 3, 28, 9, tzinfo=ZoneInfo("Europe/Berlin"))

def note(*values):
    with open("runs.log", "a") as log:
        print(*values, file=log)

@dataclass
class Terms:
    due: datetime
    discount: int = 0

@app.job(unique=True)
def charge(invoice: int, fee: int = 0):
    note("charge", invoice, fee)

@app.job(unique=True)
def book(terms: Terms):
    note("book", terms.due.hour, terms.due.tzinfo, terms.discount)

@app.job
def double(price: Decimal):
    note("double", price * 2)

def annotated() -> datetime:
    return MEETING

@app.job
def plan(is_annotated):
    found = current_job().step("find", annotated if is_annotated else lambda: MEETING)
    current_job().wait_for("go")
    note("plan", found.hour, found.tzinfo)
"""
ENQUEUE = "from billing import *; print(charge.enqueue(7, 5).created, book.enqueue(Terms(MEETING, 30)).created)"
START = ("start", "billing:app", "-n", "1", "--sweep", "50ms", "--burst")


@pytest.fixture(autouse=True)
def billing(deployment, previous):
    for host in deployment, previous:
        (host.folder / "billing.py").write_text(BILLING)


def test_older_worker_runs_new_jobs_and_shares_their_unique_keys(deployment, previous):
    assert deployment.python("-c", ENQUEUE) == "True True\n"
    assert previous.python("-c", ENQUEUE) == "False False\n"
    previous.cli(*START)
    assert previous.runs() == ["charge 7 5", "book 9 UTC+01:00 30"]


def test_new_worker_runs_older_jobs_and_converts_their_plain_json(deployment, previous):
    previous.python("-c", f"{ENQUEUE}; double.enqueue('2.50')")
    assert deployment.cli("check", "billing:app", "--replay") == "3 of 3 jobs fit this code.\n"
    deployment.cli(*START)
    assert deployment.runs() == ["charge 7 5", "book 9 UTC+01:00 30", "double 5.00"]


def test_names_and_zones_survive_the_inbox_of_an_older_master(deployment, previous, app):
    drop = (
        "import os; from billing import *; from batchq.spool.inbox import drop\n"
        "calls = (charge, (7, 5)), (book, (Terms(MEETING, 30),))\n"
        f"drop({str(deployment.spool if app.store.info().kind != 'redis' else previous.spool)!r}, "
        "[('default', one._new_job(args, {}, None)) for one, args in calls])"
    )
    deployment.python("-c", drop)
    previous.env["BATCHQ_FALLBACK_EPHEMERAL"] = "true"
    previous.cli(*START, "-q", "other")
    assert len(list(app.jobs(state="pending"))) == 2
    (deployment.folder / "billing.py").write_text(BILLING.replace("int, fee", "int, discount: int = 0, fee"))
    deployment.cli(*START)
    assert deployment.runs() == ["book 9 Europe/Berlin 30"]
    [parked] = app.jobs(state="delayed")
    assert "was sent as 'fee'" in parked.errors[0]["error"]


def test_step_with_a_zone_waits_for_a_new_worker(deployment, previous, app):
    refs = [app.enqueue("plan", [is_annotated]) for is_annotated in (True, False)]
    deployment.cli(*START)
    for ref in refs:
        ref.signal("go", None)
    previous.cli(*START)
    assert (previous.runs(), [needs_deployment(app.get(ref.id)) for ref in refs]) == ([], ["changed_steps"] * 2)
    for ref in refs:
        assert "2030-03-28T09:00:00+01:00" in previous.cli("show", ref.id)
        deployment.cli("run-now", ref.id)
    deployment.cli(*START)
    assert deployment.runs() == ["plan 9 Europe/Berlin"] * 2


def test_new_worker_continues_the_steps_of_an_older_one(deployment, previous, app):
    refs = [app.enqueue("plan", [is_annotated]) for is_annotated in (True, False)]
    previous.cli(*START)
    for ref in refs:
        ref.signal("go", None)
    deployment.cli(*START)
    assert deployment.runs() == ["plan 9 UTC+01:00"] * 2
