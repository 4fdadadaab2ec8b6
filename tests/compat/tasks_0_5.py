"""The application with the handlers that need 0.5.0 or later. The variable CODE selects a deployment of it."""

import asyncio
import os
from pathlib import Path

from tasks import app, block, record, wait_for_file
from tasks_0_4 import Declined, act, decline

from batchq import Dead, JobCancelled, JobDead, Limit, Middleware, current_job, current_metadata

CODE = os.environ.get("CODE")
#: A retry or a sleep outlasts the recording, but does not hold up a test.
PAUSE_S = 600 if Path("hold").exists() else 0.01
#: The queues of the children that no pool has started.
QUEUES = {"pending": "late-children", "unserved": "unserved-children"}
DURABLE = {"durable": True, "result": 86_400, "batch_claim": False}


class Tenants(Middleware):
    applies_to_stored_schedules = True

    def before_enqueue(self, job):
        if tenant := os.environ.get("TENANT"):
            job.metadata["tenant"] = tenant


app.add_middleware(Tenants())


def act_or_fail(label, fault):
    """While the file `hold` exists, the step fails in the given way."""
    act(label)
    if Path("hold").exists():
        if fault == "retry":
            raise ConnectionError("unreachable")
        if fault == "dead":
            raise Dead("refused")
        if fault == "crash":
            block(label)


async def aact(label, fault=None):
    await asyncio.to_thread(act_or_fail, label, fault)


@app.job(queue="undo", backoff=[PAUSE_S], **DURABLE)
def book(label, fault=None):
    job = current_job()
    job.step("charge", act, f"{label}-charge")
    try:
        if fault == "decline":
            job.step("deposit", decline, f"{label}-deposit")
        job.wait_for("confirmation")
    except JobCancelled, Declined:
        job.step("refund", act, f"{label}-refund")
        if fault in ("wait", "decline"):
            job.wait_for("refunded")
        job.step("release", act_or_fail, f"{label}-release", fault)
        job.step("notify", act, f"{label}-notify")
        raise


async def book_leg(label, leg, fault):
    job = current_job()
    await job.astep(f"book {leg}", aact, f"{label}-{leg}-book")
    try:
        await job.await_for(f"confirm {leg}")
    except JobCancelled:
        await job.astep(f"refund {leg}", aact, f"{label}-{leg}-refund")
        if leg == "hotel":
            await job.asleep("settle hotel", PAUSE_S)
        if leg == "car" and fault is None:
            await job.await_for("refunded")
        await job.astep(f"release {leg}", aact, f"{label}-{leg}-release", fault if leg == "car" else None)
        raise


@app.job(queue="undo", backoff=[PAUSE_S], **DURABLE)
async def trip(label, fault=None, *, as_group=False):
    """After a cancellation, the flight compensates at once, the hotel sleeps, and the car waits or fails."""
    legs = [book_leg(label, leg, fault) for leg in ("flight", "hotel", "car")]
    try:
        if as_group:
            async with asyncio.TaskGroup() as group:
                for leg in legs:
                    group.create_task(leg)
        else:
            await asyncio.gather(*legs)
    except* JobCancelled:
        await current_job().astep("notify", aact, f"{label}-notify")
        raise


@app.job(queue="children", backoff=[0.01], batch_claim=False)
def child(label, kind):
    if kind == "running":
        block(label)
        return label
    if kind == "unreported":
        wait_for_file(label)
    record(label)
    if kind == "dead":
        raise Dead("refused")
    return label


@app.job(queue="children", **DURABLE)
def durable_child(label):
    job = current_job()
    try:
        job.step("open", act, label)
        job.sleep("nap", 600 if label.startswith("gathering") else 86_400)
    except JobCancelled:
        job.step("undo", act, f"{label}-undo")
        raise
    return label


@app.job(queue="parents", **DURABLE)
async def gather_children(label, kinds):
    job = current_job()

    async def call(kind):
        name = f"{label}-{kind}"
        try:
            if kind == "sleeping":
                return await job.ainvoke(kind, durable_child, name)
            return await job.ainvoke(kind, child.options(queue=QUEUES.get(kind, "children")), name, kind)
        except JobDead as error:
            return [error.job.reason, error.job.errors[0]["error"]]

    try:
        return await asyncio.gather(*map(call, kinds))
    except JobCancelled:
        await job.astep("undo", aact, f"{label}-undo")
        raise


@app.job(queue="parents", **DURABLE)
def chain_children(label, kinds):
    return [current_job().invoke("child", child, f"{label}-{number}", kind) for number, kind in enumerate(kinds)]


@app.job(queue="continued", backoff=[PAUSE_S], **DURABLE)
def tally(label, numbers):
    job = current_job()
    job.step("open", act_or_fail, f"{label}-open-{len(numbers)}", "retry" if numbers == ["fail"] else None)
    if (number := job.wait_for("add")) is None:
        return numbers
    if number == "pause":
        job.step("pause", app.pause, job.queue)
    return job.continue_as_new(label, [*numbers, number])


@app.job(queue="parked", **DURABLE)
def order(label):
    job = current_job()
    if CODE == "unfit":
        job.step("audit", act, f"{label}-audit")
    job.step("charge", act, f"{label}-charge")
    try:
        approval = job.wait_for("approval")
    except JobCancelled:
        job.step("refund", act, f"{label}-refund")
        raise
    job.step("ship", act, f"{label}-ship")
    return approval


@app.job(queue="parked", **DURABLE)
def review(label):
    job = current_job()
    checked = CODE != "first" and job.patched("fraud check") and job.step("check", act, f"{label}-check")
    job.step("charge", act, f"{label}-charge")
    job.wait_for("approval")
    return checked


TOKENS = Limit(rate="100/d", name="tokens", key=lambda label, _: label.partition("-")[0], cost=lambda _, cost: cost)


@app.job(queue="costs", limits=[TOKENS])
def prompt(label, cost):
    record(label)


@app.job
def stock(label, amount):
    record(f"{label}: {amount}")


@app.job(queue="tenants", result=86_400)
def whose():
    return dict(current_metadata())
