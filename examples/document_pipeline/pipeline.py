"""Summarizes documents through a paid API, within its quota, and publishes those that a person approves.

A document that is rejected, cancelled or cannot be summarized is refunded. In this folder, with batchq installed:

    python api.py 8766                                            # terminal 1: the API
    batchq start -n 2 pipeline:app                                # terminal 2
    python pipeline.py                                            # submits twelve documents
    export BATCHQ_APP=pipeline:app
    batchq jobs --waits-for approval
    batchq signal document-0 approval true
    batchq cancel document-1

Jobs are stored in var/pipeline beside this file, unless BATCHQ_URL names a Redis server.
"""

import asyncio
import json
import os
import urllib.request
from pathlib import Path

from batchq import App, current_job

API_URL = os.environ.get("PIPELINE_API_URL", "http://127.0.0.1:8766")
#: Less than the API's quota, because requests do not arrive at exactly the times when their jobs start.
RATE = os.environ.get("PIPELINE_RATE", "400/s")

app = App(spool=Path(__file__).parent / "var/pipeline")
app.limit_queue("pages", rate=RATE, cost=lambda text: len(text) // 4)


def post(path: str, **data: object) -> str:
    with urllib.request.urlopen(API_URL + path, json.dumps(data).encode(), timeout=30) as response:
        answer: str = json.load(response)
        return answer


async def record(path: str, **data: object) -> None:
    """A step may run again after a crash. Its key lets the API apply the request once."""
    job = current_job()
    await asyncio.to_thread(post, path, document=job.id, key=job.step_key, **data)


@app.job(queue="pages", timeout="1m")
def summarize(text: str) -> str:
    return post("/summarize", text=text)


@app.job(queue="documents", durable=True)
async def process(pages: list[str]) -> None:
    job = current_job()
    await job.astep("begin", lambda: None)  # A cancellation that is sent after this interrupts no step.
    await job.astep("charge", record, "/charge")
    try:
        calls = [job.ainvoke("summarize", summarize, page) for page in pages]
        summaries = await asyncio.gather(*calls, return_exceptions=True)
        for summary in summaries:
            if isinstance(summary, Exception):
                raise summary
        is_approved = await job.await_for("approval", timeout="7d")
    except Exception:
        await job.astep("refund", record, "/refund")
        raise
    if is_approved:
        await job.astep("publish", record, "/publish", summaries=summaries)
    else:
        await job.astep("refund", record, "/refund")


if __name__ == "__main__":
    for number in range(12):
        document = [f"Page {page} of document {number}. ".ljust(200, "x") for page in range(3)]
        process.options(job_id=f"document-{number}").enqueue(document)
