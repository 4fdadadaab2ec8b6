"""Handlers that print when they start and end, so that a test can follow them in the container's log."""

import json
import sys
import time

from batchq import App

app = App()


def report(event, name):
    # One write, so that the lines of two workers do not mix.
    sys.stdout.write(json.dumps({"event": event, "name": name}) + "\n")


@app.job
def nap(name: str, seconds: float) -> None:
    report("job_began", name)
    time.sleep(seconds)
    report("job_ended", name)


@app.job(queue="mail")
def send(name: str, seconds: float) -> None:
    nap(name, seconds)


@app.job
def burn(name: str, seconds: float) -> None:
    report("job_began", name)
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        sum(range(100_000))
    report("job_ended", name)


@app.job
def grow(name: str, mib: float) -> None:
    report("job_began", name)
    blocks = [b"x" * (1 << 20) for _ in range(int(mib))]
    report("job_ended", name)
    del blocks
