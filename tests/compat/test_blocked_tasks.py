"""0.5.0 let a handler compensate while the tasks behind a semaphore began their waits."""

import pytest

from .deployment import V0_5, Deployment, has_commit

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not has_commit(V0_5), reason=f"needs git and a history that contains commit {V0_5}"),
]

SHOP = """
import asyncio
from batchq import App, JobCancelled, current_job
from batchq.features.steps import concurrent

concurrent.MAX_DELAY_S = 0.01
app = App()

def record(line):
    with open("runs.log", "a") as file:
        file.write(line + "\\n")

@app.job(durable=True)
def confirm():
    current_job().wait_for("never")

@app.job(durable=True)
async def order(form):
    job, semaphore, charged = current_job(), asyncio.Semaphore(1), []

    async def item(name):
        if "started" in form:
            await job.astep(f"begin {name}", int)
        async with semaphore:
            await job.astep(f"charge {name}", record, f"charge-{form}-{name}")
            charged.append(name)
            try:
                await (job.ainvoke(name, confirm) if form == "child" else job.await_for(name))
            except JobCancelled:
                if "releases" in form:
                    await job.astep(f"release {name}", int)
                raise

    try:
        if "group" in form:
            async with asyncio.TaskGroup() as group:
                for name in "abc":
                    group.create_task(item(name))
        else:
            await asyncio.gather(*map(item, "abc"))
    except* JobCancelled:
        await job.await_for("settled")
        for name in charged:
            await job.astep(f"refund {name}", record, f"refund-{form}-{name}")
        raise

@app.job(durable=True)
async def trip():
    job, semaphore = current_job(), asyncio.Semaphore(1)

    async def book(name):
        await job.astep(f"charge {name}", record, f"charge-{name}")
        try:
            async with semaphore:
                await job.await_for(name)
        except JobCancelled:
            async with semaphore:
                await job.astep(f"refund {name}", record, f"refund-{name}")
            raise

    await asyncio.gather(*map(book, "ab"))
"""
FORMS = ("plain", "started", "releases", "child", "group", "started-group")


@pytest.fixture
def deployment(tmp_path):
    deployment = Deployment(tmp_path)
    (tmp_path / "shop.py").write_text(SHOP)
    deployment.install_commit(V0_5)
    return deployment


def run_pool_after(deployment, code):
    deployment.python("-c", f"from shop import *\n{code}")
    deployment.cli("start", "shop:app", "-n", "1", "--burst=ready")


def test_a_compensation_beside_such_tasks_finishes(deployment):
    run_pool_after(deployment, f"for form in {FORMS}: order.options(job_id=form).enqueue(form)")
    run_pool_after(deployment, f"for form in {FORMS}: app.cancel(form)")
    charges = deployment.runs()
    assert "charge-plain-b" in charges

    deployment.use_current_code()
    run_pool_after(deployment, f"for form in {FORMS}: app.ref(form).signal('settled', None)")
    assert [job["id"] for job in deployment.json("jobs")] == []
    assert sorted(deployment.runs()) == sorted([*charges, *(run.replace("charge", "refund") for run in charges)])


def test_a_second_cancellation_frees_a_job_that_began_a_new_wait(deployment):
    run_pool_after(deployment, "trip.options(job_id='trip').enqueue()")
    run_pool_after(deployment, "app.cancel('trip')")
    assert sorted(deployment.runs()) == ["charge-a", "charge-b"]

    deployment.use_current_code()
    assert [job["id"] for job in deployment.json("jobs", "--suspended")] == ["trip"]
    run_pool_after(deployment, "app.cancel('trip')")
    assert deployment.json("jobs") == []
    assert sorted(deployment.runs()) == ["charge-a", "charge-b", "refund-a", "refund-b"]
