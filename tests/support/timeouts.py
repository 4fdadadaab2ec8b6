"""Lowers timeouts for the calls that are meant to fail. `startup/sitecustomize.py` raises the defaults."""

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
