"""The application with the handlers whose data needs 0.7.0 or later."""

import os
from pathlib import Path

from tasks import app, record

from batchq import current_metadata


@app.job(batch=4, bisect=True, dead_on=ValueError)
def load_rows(jobs):
    labels = [job.kwargs["label"] for job in jobs]
    if Path("hold").exists():
        if "bad" in labels:
            raise ValueError("a bad row")
        if "crash" in labels:
            os._exit(1)
    for job in jobs:
        record(f"{job.metadata['tenant']} {job.kwargs['label']}")


@app.job
def loaded(batch):
    record(f"{current_metadata()['tenant']} complete")
