"""The handlers that fleet.py runs. Each unit of work writes one byte when it ends, so counting needs no Redis call."""

import os
import time

from batchq import App, current_job, fixed

app = App()

_out = os.open(os.environ.get("BATCHQ__OUT", os.devnull), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
PER_SECOND = 10


@app.job
def plain(*earlier: object) -> None:
    os.write(_out, b".")


@app.job
def step(*earlier: object) -> None:
    """Do nothing."""


@app.job(backoff=fixed(1))
def retried() -> None:
    if current_job().attempt == 1:
        raise ValueError("The first attempt fails.")
    plain()


@app.job(rate=f"{PER_SECOND}/s")
def limited() -> None:
    plain()


@app.job
def occupy() -> None:
    plain()
    time.sleep(3600)


if os.environ.get("BATCHQ__TICKS"):
    app.schedule(plain, every=1)
