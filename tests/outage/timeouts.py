"""Controls a producer's timeouts, so that only calls that are meant to fail have a short one."""

from batchq import App

HOUR_S = 3600


def set_timeout(app: App, seconds: float) -> None:
    """Change `enqueue_timeout` on an open app."""
    links = app.store._redis._links
    assert links.patience_s
    links.patience_s = seconds
