"""The source of an app that several command tests load."""

from __future__ import annotations

APP = """
from batchq import App, exponential
app = App()

@app.job(max_attempts=3, backoff=exponential(2.0, cap=60, jitter=0))
def deliver(): ...

@app.job
def plain(): ...
"""
