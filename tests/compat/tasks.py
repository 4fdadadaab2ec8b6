"""The application that old and current versions both run. Use only names that each version has.

Handlers append their label to `runs.log`.
"""

import os
import time
from decimal import Decimal
from pathlib import Path

import batchq
from batchq import App, Dead, Snooze, current_job

app = App()


# A slow worker releases its prefetched jobs, which changes the turns of groups. Tests of turns set NO_PREFETCH.
@app.job(batch_claim="NO_PREFETCH" not in os.environ)
def record(label, value=None):
    with open("runs.log", "a") as log:
        log.write(f"{label}\n")
    return value


@app.job(backoff=[600])
def fail_once(label):
    if current_job().attempt == 1:
        raise ValueError("first attempt")
    record(label)


@app.job
def die_while_held(label):
    if Path("hold").exists():
        raise Dead("rejected")
    record(label)


@app.job
def snooze_while_held(label):
    if Path("hold").exists():
        raise Snooze(600)
    record(label)


@app.job(backoff=[0.01], batch_claim=False)
def block(label):
    """Run until the file `hold` is removed."""
    Path(f"{label}.started").touch()
    while Path("hold").exists():
        time.sleep(0.01)
    record(label)


@app.job
def report(batch):
    record("{name}: {completed} of {total}".format(**batch))


if hasattr(batchq, "Breaker"):  # The versions that wrote spool schemas 1 and 2 have no limits.

    @app.job(limit=1, backoff=[0.01], batch_claim=False)
    def limited(label):
        block(label)

    @app.job(rate="1/10m")
    def rated(label):
        record(label)

    @app.job(breaker=batchq.Breaker(failures=1, reset=600))
    def guarded(label):
        record(label)


if hasattr(App, "workflow"):  # 0.2.0 and later

    @app.job
    def spread(label, count):
        flow = app.current_workflow()
        return [flow.add(record.options(queue="added"), f"{label}-{number}", number) for number in range(count)]

    @app.job(backoff=[0.01], batch_claim=False)
    def pages(label, count):
        """Save a checkpoint after each page, and stop after the second while the file `hold` exists."""
        job = current_job()
        for page in range((job.cursor or {"page": 0})["page"], count):
            if page == 2 and Path("hold").exists():
                raise Snooze(600)
            record(f"{label}-{page}")
            job.progress(page + 1, count, "loading")
            job.checkpoint({"page": page + 1})

    @app.job(result=True)
    def double(amount: Decimal) -> Decimal:
        return amount * 2

    @app.job(batch_claim=False)
    def wait_for_file(name):
        Path(f"{name}.started").touch()
        while not Path(name).exists():
            time.sleep(0.01)
        return name
