"""The handler of computing.py."""

import time

from batchq import App, current_job

app = App()


@app.job
def compute(activity: str, seconds: float) -> None:
    end = time.monotonic() + seconds
    steps = 0
    while time.monotonic() < end:
        total = sum(number * number for number in range(200_000))
        steps += 1
        if activity == "prints":
            print(steps, total)
        elif activity == "reports progress":
            current_job().progress(steps)
