"""The application that old and current versions both run. Handlers append their label to `runs.log`."""

import time
from pathlib import Path

import batchq
from batchq import App, Dead, Snooze, current_job

app = App()


@app.job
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


@app.job
def chain(label):
    record.enqueue(label)


@app.job
async def async_chain(label):
    await record.aenqueue(label)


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
