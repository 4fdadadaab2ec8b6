"""Lowers timeouts for the calls that are meant to fail. `startup/sitecustomize.py` raises the defaults."""

import time

from batchq import App

HOUR_S = 3600


def set_timeout(app: App, seconds: float) -> None:
    """Change `enqueue_timeout` on an open app."""
    links = app.store._links
    assert links.patience_s
    links.patience_s = seconds


def retry_once(monkeypatch) -> None:
    """Make a refused call give up after one retry, however long its timeout is."""
    monkeypatch.setattr("batchq.stores.redis.transport.connect.PAUSES", lambda state: HOUR_S)


def ignore_stalls(monkeypatch) -> None:
    """Make a call with a short timeout get as far as waiting for its answer, even if this process stalls before."""
    now = time.monotonic()
    for module in ("link", "connection"):
        monkeypatch.setattr(f"batchq.stores.redis.transport.{module}.monotonic", lambda: now)
