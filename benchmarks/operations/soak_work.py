"""The handlers and the producer of soak.py. Both append `kind id time detail` lines to files in the run's folder."""

import asyncio
import itertools
import os
import sys
import time
from pathlib import Path
from typing import Any

from batchq import App, Dead, current_job, fixed

QUEUES = ("plain", "async")
#: Seconds for which results, dead jobs, job ids and finished workflows are kept.
KEEP_S = 60
#: The producer waits while more jobs than this are pending, so that a slow machine gets less work.
BACKLOG = 200
PAGES = 5

app = App()


def record(file: str, kind: str, name: str, detail: object = "-") -> None:
    """Append a line in one write, which a kill cannot interrupt."""
    with (Path(os.environ["BATCHQ__SOAK"]) / file).open("ab", buffering=0) as out:
        out.write(f"{kind} {name} {time.time():.3f} {detail}\n".encode())


def finished(kind: str, detail: object = "-") -> None:
    record("finished", kind, current_job().id, detail)


@app.job(queue="plain", result=True)
def plain(n: int) -> int:
    finished("plain")
    return n


@app.job(queue="async")
async def waiting(n: int) -> None:
    await asyncio.sleep(0.2)
    finished("async")


@app.job(queue="plain", backoff=fixed(0.5))
def flaky(n: int) -> None:
    if current_job().attempt < 3:
        raise ValueError(f"job {n} fails twice")
    finished("retried")


@app.job(queue="async")
async def doomed(n: int) -> None:
    finished("dead")
    raise Dead(f"job {n} always fails")


@app.job(queue="async", unique=True)
async def single(n: int) -> None:
    await asyncio.sleep(0.05)
    finished("unique")


@app.job(queue="plain", backoff=fixed(0.5))
def paged(n: int) -> None:
    job = current_job()
    first = job.cursor or 0
    for page in range(first, PAGES):
        time.sleep(0.2)
        job.progress(page + 1, PAGES)
        job.checkpoint(page + 1)
    finished("checkpointed", first)


@app.job(queue="plain")
def increment(n: int) -> int:
    finished("step")
    return n + 1


@app.job(queue="async")
async def double(n: int) -> int:
    await asyncio.sleep(0.05)
    finished("step")
    return 2 * n


@app.job(queue="plain")
def spread(n: int) -> Any:
    flow = app.current_workflow()
    steps = [flow.add(double, n) for _ in range(3)]
    finished("step")
    return steps


@app.job(queue="plain")
def join(values: list[int]) -> None:
    """The last step of every workflow. The producer has recorded the sum that it must get."""
    finished("workflow", sum(values))


@app.job(queue="plain")
def tick() -> None:
    job = current_job()
    finished("tick", f"{job.schedule}@{job.scheduled_at:%FT%T}")


app.schedule(tick, name="interval", every=1)
app.schedule(tick, name="cron", cron="* * * * * *", overlap=False)


def submit_workflow(n: int) -> None:
    """Submit a chain, a fan-out, or a fan-out that a step adds while it runs. Each uses both queues."""
    with app.workflow(keep=KEEP_S) as flow:
        if n % 3 == 0:
            first = flow.add(increment, n)
            steps = [first, flow.add(double, first)]
            last, expected = flow.add(join, steps[1:]), 2 * (n + 1)
        elif n % 3 == 1:
            steps = [flow.add(handler, n) for handler in (double, increment) * 3]
            last, expected = flow.add(join, steps), 9 * n + 3
        else:
            steps = [flow.add(spread, n)]
            last, expected = flow.add(join, steps[0]), 6 * n
    for step in steps:
        record("accepted", "step", step.id)
    record("accepted", "workflow", last.id, expected)


def produce(pause_s: float) -> None:
    """Enqueue rounds of about 35 jobs until the file `stop` exists or the parent process has gone."""
    stop, parent = Path(os.environ["BATCHQ__SOAK"]) / "stop", os.getppid()
    for n in itertools.count():
        refs = [("plain", plain.enqueue(n)) for _ in range(6)]
        refs += [("plain", plain.options(job_id=f"given-{n}").enqueue(n)), ("plain", plain.enqueue_in(1, n))]
        refs += [("async", waiting.enqueue(n)) for _ in range(12)]
        refs += [("unique", single.enqueue(2 * n + key)) for key in (0, 0, 1, 1)]
        refs += [("retried", flaky.enqueue(n)), ("retried", flaky.enqueue(n))]
        refs += [("dead", doomed.enqueue(n)), ("checkpointed", paged.enqueue(n))]
        for kind, ref in refs:
            record("accepted", kind, ref.id)
        submit_workflow(n)
        while True:
            time.sleep(pause_s)
            if stop.exists() or os.getppid() != parent:
                return
            if sum(app.store.stats(queue).counts["pending"] for queue in QUEUES) <= BACKLOG:
                break


if __name__ == "__main__":
    produce(float(sys.argv[1]))
